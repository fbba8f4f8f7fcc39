"""SQLAlchemy's side of orms.t.  The argument names a function.  filter.txt has the guide's code."""

import os
import sys
import time
import warnings
from datetime import datetime, timedelta, timezone
from pathlib import Path

from alembic.autogenerate import compare_metadata
from alembic.migration import MigrationContext
from alembic.operations import Operations
from sqlalchemy import Column, DateTime, Integer, String, create_engine, func
from sqlalchemy.orm import Session, declarative_base

warnings.filterwarnings("ignore", ".*expression-based index")
engine = create_engine("sqlite:///app.db", connect_args={"timeout": 20})
session = Session(engine)
Base = declarative_base()
now = datetime.now(timezone.utc).replace(tzinfo=None)


class Order(Base):
    __tablename__ = "shop_order"
    id = Column(Integer, primary_key=True)
    note = Column(String(100), nullable=False, default="")
    due = Column(DateTime, nullable=False, server_default=func.now())
    attempt = Column(Integer, nullable=False, server_default="1")
    locked_until = Column(DateTime)
    invoiced_at = Column(DateTime)
    outcome = Column(String(9))


def count(condition):
    return session.query(Order).filter(condition).count()


def create():
    Base.metadata.create_all(engine)


def publish():
    """Add an order that is due, and one that is not."""
    session.add(Order(due=now - timedelta(minutes=1)))
    session.add(Order(due=now + timedelta(hours=1)))


def look_up():
    """Print how many orders each lookup finds."""
    column = Order.invoiced_at
    at = session.query(column).filter(Order.outcome == "completed").scalar()
    # SQLAlchemy writes a fraction even for a whole second, so its text then sorts after ours.
    least = at if at.microsecond else at - timedelta(microseconds=1)
    lookups = {
        "exact": column.between(least, at),
        "lte": column <= now,
        "range": column.between(now - timedelta(hours=1), now),
        "date": func.date(column) == at.date(),
        "gt": column > at,
        "lt": column < least,
    }
    for name, condition in lookups.items():
        print(name, count(condition))


def save():
    session.get(Order, int(os.environ["RUSTSTREAM_ID"])).note += "saved"


def migrate():
    """Rebuild the table several times, each time after the worker has begun with new orders."""
    for length in range(101, 105):
        last = session.query(func.max(Order.id)).scalar()
        session.add_all(Order() for _ in range(25))
        session.commit()
        while not count((Order.id > last) & Order.outcome.is_not(None)):
            time.sleep(0.002)
        with engine.begin() as connection:
            operations = Operations(MigrationContext.configure(connection))
            with operations.batch_alter_table("shop_order") as batch:
                batch.alter_column("note", type_=String(length))


def autogenerate():
    """Print Alembic's proposals with the guide's filter."""
    guide = {}
    exec(Path("filter.txt").read_text(), guide)
    with engine.connect() as connection:
        options = {"include_name": guide["include_name"]}
        context = MigrationContext.configure(connection, opts=options)
        for change in compare_metadata(context, Base.metadata):
            print(change[0], change[1].name)


globals()[sys.argv[1]]()
session.commit()
