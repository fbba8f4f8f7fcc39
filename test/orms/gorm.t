# The page's section on GORM.
use strict;
use warnings;
use FindBin;
use lib $FindBin::Bin;
use Orms;
use Test::More;

my $PROGRAM = <<'GO';
package main

import (
	"encoding/json"
	"errors"
	"os"
	"time"

	"gorm.io/driver/mysql"
	"gorm.io/driver/postgres"
	"gorm.io/driver/sqlite"
	"gorm.io/gorm"
)

type Order struct {
	ID   int
	Note string
}

// This model lacks the queue's columns.
type Invoice struct {
	ID int32 `gorm:"autoIncrement:false"`
}

type Note struct{ Body string }

func (Note) TableName() string { return "note" }

FUNCTION

var errRollback = errors.New("rollback")

func check(err error) {
	if err != nil && err != errRollback {
		panic(err)
	}
}

func main() {
	open := map[string]func(string) gorm.Dialector{"sqlite": sqlite.Open, "mariadb": mysql.Open, "postgres": postgres.Open}
	db, failure := gorm.Open(open[os.Args[1]](os.Args[2]))
	check(failure)
	if os.Args[3] == "migrate" {
		check(db.AutoMigrate(&Order{}, &Invoice{}, &Note{}))
		return
	}

	var payload any
	check(json.Unmarshal([]byte(os.Args[4]), &payload))
	delay, failure := time.ParseDuration(os.Args[5] + "s")
	check(failure)
	enqueue := func(tx *gorm.DB, payload any, delay time.Duration) error {
		check(enqueue(tx, payload, delay))
		if os.Args[3] == "rollback" {
			return errRollback
		}
		return nil
	}
	TRANSACTION
	check(err)
}
GO

put('go.mod', <<'MOD');
module app

go 1.27

require (
	gorm.io/driver/mysql v1.6.1
	gorm.io/driver/postgres v1.6.3
	gorm.io/driver/sqlite v1.6.0
	gorm.io/gorm v1.31.2
)
MOD

on_databases
{
	my ($db) = @_;
	my $address = $db->{file} // ($db->{socket} ? "root\@unix($db->{socket})/app" : $db->{url});
	my %code = (
		FUNCTION => for_database($db, block('GORM', qr/func enqueue/)),
		TRANSACTION => block('GORM', qr/db.Transaction/));

	put('main.go', $PROGRAM =~ s/(FUNCTION|TRANSACTION)/$code{$1}/gr);
	# The tag links the system's SQLite, which saves a minute of compiling.
	in_project(qw(go build -mod=mod -modcacherw -tags libsqlite3));
	check_enqueue($db, sub { in_project('./app', $db->{name}, $address, @_) });
	attach_invoices($db) if $db->{name} ne 'postgres';
	check_migration($db, sub { in_project('./app', $db->{name}, $address, 'migrate') });
}
qw(sqlite mariadb postgres);

done_testing();
