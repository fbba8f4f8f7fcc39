"""The Python side of script/bench languages: the example worker, and Procrastinate with the same handler.

main.py python PARALLEL PER_COMMIT
main.py procrastinate PARALLEL
main.py migrate
"""

import sys

import procrastinate

import worker

INSERT = "INSERT INTO result (task) VALUES (%(number)s)"

app = procrastinate.App(connector=procrastinate.PsycopgConnector(max_size=20))


@app.task(name="task")
async def insert(number):
    await app.connector.execute_query_async(INSERT, number=number)


def handle(connection, task):
    connection.execute(INSERT, task.payload)


if sys.argv[1] == "python":
    worker.run("task", handle, int(sys.argv[2]), int(sys.argv[3]))
elif sys.argv[1] == "procrastinate":
    app.run_worker(concurrency=int(sys.argv[2]))
else:
    with app.open():
        app.schema_manager.apply_schema()
