# The page's section on SQLAlchemy and Alembic.
use strict;
use warnings;
use FindBin;
use lib $FindBin::Bin;
use Orms;
use Test::More;

in_project(
	$ENV{RUSTSTREAM_PYTHON},
	qw(-m pip install --quiet --no-cache-dir --target .),
	qw(sqlalchemy==2.1.* alembic==1.21.* pymysql psycopg[binary]));

sub alembic { return in_project($ENV{RUSTSTREAM_PYTHON}, qw(-B -W ignore -m alembic), @_); }

# Write env.py with these further arguments of context.configure, and return a new migration.
sub generate
{
	my ($arguments) = @_;

	in_project(qw(rm -rf migrations alembic.ini));
	alembic(qw(init migrations));
	put('migrations/env.py', <<"PYTHON");
from alembic import context
from models import Base, engine
@{[ block('SQLAlchemy', qr/def include_name/) ]}
with engine.connect() as connection:
    context.configure(connection=connection, target_metadata=Base.metadata, $arguments)
    with context.begin_transaction():
        context.run_migrations()
PYTHON
	alembic(qw(revision --autogenerate));
	return in_project(qw(sh -c), 'cat migrations/versions/*.py');
}

on_databases
{
	my ($db) = @_;
	my %driver = (mariadb => 'mysql+pymysql', postgres => 'postgresql+psycopg');
	my $address = $db->{file} ? "sqlite:///$db->{file}" : "$driver{$db->{name}}://app:app\@127.0.0.1:$db->{port}/app";

	put('models.py', <<"PYTHON");
from sqlalchemy import Column, DateTime, Integer, Table, Text, create_engine
from sqlalchemy.orm import Session, declarative_base
engine = create_engine("$address")
Base = declarative_base()
class Order(Base):
    __tablename__ = "orders"
    id = Column(Integer, primary_key=True)
    note = Column(Text)
Table("note", Base.metadata, Column("body", Text))
Table("invoices", Base.metadata, Column("id", Integer, primary_key=True), Column("due", DateTime, nullable=False),
    Column("locked_until", DateTime), Column("done_at", DateTime))
PYTHON
	put('app.py', <<"PYTHON");
import sys
from models import Order, Session, engine
@{[ for_database($db, block('SQLAlchemy', qr/def enqueue/), ':payload', ':delay') ]}
payload, delay = json.loads(sys.argv[2]), int(sys.argv[3])
@{[ block('SQLAlchemy', qr/with Session/) ]}
    if sys.argv[1] == "rollback":
        sys.exit()
PYTHON
	check_enqueue($db, sub { in_project($ENV{RUSTSTREAM_PYTHON}, qw(-B app.py), @_) });
	attach_invoices($db) if $db->{name} ne 'postgres';
	like(generate(''), qr/drop_table\('email'\)/, 'without the filter, Alembic drops the queue');
	my $schemas = $db->{name} eq 'postgres' ? 'include_schemas=True' : '';
	unlike(generate("include_name=include_name, $schemas"), qr/ruststream/, 'the filter hides our objects');
	check_migration($db, sub { alembic(qw(upgrade head)) });
}
qw(sqlite mariadb postgres);

done_testing();
