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


async def release(**limits):
	for job in await app.job_manager.get_stalled_jobs(**limits):
		await app.job_manager.retry_job(job)


# Procrastinate leaves it to the application to release the jobs of killed workers.
@app.periodic(cron='* * * * *')
@app.task(name='release')
async def release_periodically(timestamp):
	await release()


async def main():
	async with app.open_async():
		if 'install' in sys.argv:
			await app.schema_manager.apply_schema_async()
			print(procrastinate.__version__)
			return
		if 'release' in sys.argv:
			await release(seconds_since_heartbeat=0)
		await app.run_worker_async(concurrency=2)


asyncio.run(main())
