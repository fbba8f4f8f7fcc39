"""Handlers that write through a Session."""

import pytest

import pg_ruststream

pytestmark = pytest.mark.long


@pytest.fixture
def orm(db, edition):
    """Provide an engine, a model and a task.  Only the long run imports SQLAlchemy."""
    from sqlalchemy import Column, Integer, create_engine
    from sqlalchemy.orm import declarative_base

    class Done(declarative_base()):
        __tablename__ = "done"
        n = Column(Integer, primary_key=True, autoincrement=False)

    pg_ruststream.queue(retry_delay="1 ms")

    @pg_ruststream.task
    def insert(session, n):
        with session.begin():
            session.add(Done(n=n))
        session.add(Done(n=-1))
        session.flush()
        session.rollback()
        session.add(Done(n=n + 1))
        assert pg_ruststream.delivery().attempt == 2

    engine = create_engine(f"postgresql+psycopg://app@/python_{edition}")
    pg_ruststream.apply(engine)
    yield engine, insert
    engine.dispose()


def test_worker(db, orm, work):
    engine, insert = orm
    commit = pg_ruststream.task(lambda session: session.connection().commit())
    work(engine)
    with engine.connect() as connection:
        with pytest.raises(TypeError, match="a URL or an Engine"):
            pg_ruststream.Worker(connection).run()
        insert.enqueue(connection, 10)
        connection.rollback()
        commit.enqueue(connection)
        insert.enqueue(connection, 1)
        connection.commit()
    db.until(lambda: (db.groups(), db.dead()) == ([], ["default"]))
    assert db.done() == [1, 2]
    assert sum("must not commit" in message for message in db.failures()) == 1


def test_run_pending(db, orm):
    from sqlalchemy import text
    from sqlalchemy.orm import Session

    engine, insert = orm
    with Session(engine) as session:
        insert.enqueue(session, 1)
        assert pg_ruststream.run_pending(session) == 1
        assert session.scalars(text("SELECT n FROM done ORDER BY n")).all() == [1, 2]
    assert db.done() == []


def test_a_scoped_session_sees_the_writes_of_run_pending(orm):
    from sqlalchemy import Column, Integer, inspect
    from sqlalchemy.orm import declarative_base, scoped_session, sessionmaker

    class Done(declarative_base()):
        __tablename__ = "done"
        n = Column(Integer, primary_key=True, autoincrement=False)

    engine, insert = orm
    session = scoped_session(sessionmaker(engine))
    session.add(row := Done(n=0))
    insert.enqueue(session, 1)
    pg_ruststream.run_pending(session)
    is_expired = inspect(row).expired
    session.remove()
    assert is_expired
