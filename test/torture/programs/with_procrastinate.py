"""A worker for Procrastinate."""

import asyncio
import os
import sys

import procrastinate
from handler import handle

app = procrastinate.App(connector=procrastinate.PsycopgConnector(conninfo=os.environ['DATABASE_URL']))


@app.task(name='task', pass_context=True, retry=True)
def task(context):
	handle(app.connector.execute_query, context.job.id)


async def main():
	async with app.open_async():
		if 'install' in sys.argv:
			await app.schema_manager.apply_schema_async()
			print(procrastinate.__version__)
			return
		# An application does this in a periodic task.
		if 'release' in sys.argv:
			for job in await app.job_manager.get_stalled_jobs(seconds_since_heartbeat=0):
				await app.job_manager.retry_job(job)
		await app.run_worker_async(concurrency=2)


asyncio.run(main())
