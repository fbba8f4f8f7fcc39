# Hibernate starts on SQLite after "install", and Java reads our times as docs/editions/sqlite.md says.
use strict;
use warnings;
use FindBin;
use lib $FindBin::Bin;
use Orms;
use Test::More;

my $PROGRAM = <<'JAVA';
import jakarta.persistence.*;
import java.sql.*;
import java.time.*;

public class App {
	@Entity(name = "note")
	public static class Note {
		@Id Integer id;
	}

	public static void main(String[] arguments) throws SQLException {
		java.util.logging.LogManager.getLogManager().reset();
		if (!arguments[1].equals("read")) {
			new org.hibernate.cfg.Configuration().addAnnotatedClass(Note.class)
				.setProperty("hibernate.connection.url", arguments[0])
				.setProperty("hibernate.hbm2ddl.auto", arguments[1]).buildSessionFactory().close();
			return;
		}
		ResultSet row = DriverManager.getConnection(arguments[0]).createStatement().executeQuery("SELECT * FROM email");
		var utc = java.util.Calendar.getInstance(java.util.TimeZone.getTimeZone("UTC"));
		row.next();
		READ
		System.out.print(due + " " + lease + " " + row.getTimestamp("retry_after", utc).toInstant());
	}
}
JAVA

put('pom.xml', <<'XML');
<project>
	<modelVersion>4.0.0</modelVersion>
	<groupId>app</groupId>
	<artifactId>app</artifactId>
	<version>1</version>
	<dependencies>
		<dependency>
			<groupId>org.hibernate.orm</groupId>
			<artifactId>hibernate-community-dialects</artifactId>
			<version>7.4.18.Final</version>
		</dependency>
		<dependency>
			<groupId>org.xerial</groupId>
			<artifactId>sqlite-jdbc</artifactId>
			<version>3.55.0.0</version>
		</dependency>
	</dependencies>
</project>
XML

my $read = ClientTest::documented('editions/sqlite.md', qr/^```java\n(.*?)^```/ms);
my $parameter = ClientTest::documented('editions/sqlite.md', qr/`(date_string_format=.*?)`/);

put('App.java', $PROGRAM =~ s/READ/$read/r);
in_project(qw(mvn -q -B -Dmaven.repo.local=repository dependency:copy-dependencies -DoutputDirectory=lib));
in_project(qw(javac -proc:none -cp lib/* App.java));

on_databases
{
	my ($db) = @_;
	my $url = "jdbc:sqlite:$db->{file}";
	my $java = sub { in_project(qw(java --enable-native-access=ALL-UNNAMED -cp lib/*:. App), @_) };

	attach_invoices($db);
	check_migration($db, sub { $java->($url, 'update') });
	is($java->($url, 'validate'), '', 'Hibernate also starts if it only validates the schema');

	$db->{sql}->('DELETE FROM email');
	must('publish', $db->{url}, qw(email --run-at 2030-01-31T11:00:00.25Z));
	$db->{sql}->(q{UPDATE email SET locked_until = '2030-01-31T11:00:30.500+00:00'});
	my $strings = '2030-01-31T11:00:00.250Z 2030-01-31T11:00:30.500Z';
	is($java->($url, 'read'), "$strings 2030-01-31T11:04:10Z", 'the strings are exact, but getTimestamp is late');
	is($java->("$url?$parameter", 'read'), "$strings 2030-01-31T11:00:00Z", '.. unless the URL has the format');
}
qw(sqlite);

done_testing();
