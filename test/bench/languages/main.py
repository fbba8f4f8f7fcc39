"""The workers of script/bench python: the library, and Procrastinate with the same handler.

main.py python|procrastinate PARALLEL
main.py migrate
"""

import sys

import procrastinate

import pg_ruststream

INSERT = "INSERT INTO result (task) VALUES (%(number)s)"

app = procrastinate.App(connector=procrastinate.PsycopgConnector(max_size=20))


@app.task(name="task")
async def insert(number):
    await app.connector.execute_query_async(INSERT, number=number)


@pg_ruststream.task(name="task")
def handle(connection, number):
    connection.execute(INSERT, {"number": number})


if sys.argv[1] == "python":
    pg_ruststream.Worker(concurrency=int(sys.argv[2])).run()
elif sys.argv[1] == "procrastinate":
    app.run_worker(concurrency=int(sys.argv[2]))
else:
    pg_ruststream.apply("dbname=extension")
    pg_ruststream.apply("dbname=plain")
    with app.open():
        app.schema_manager.apply_schema()
