"""The places where tasks run: an event loop for an async def, and threads for a def."""

import asyncio
import threading
from collections.abc import Callable, Coroutine
from contextvars import Context
from queue import SimpleQueue
from typing import Any, NamedTuple

from ..database.adapters import Adapter, AsyncAdapter, Blocking, run_blocking
from ..database.pool import Permits

_GRACE = 5  # seconds for cancelled coroutines to clean up when the worker ends


class Job(NamedTuple):
    """The work of one slot.  on_end gets the error that has escaped, or None."""

    is_async: bool
    run: Callable[[AsyncAdapter, Permits], Coroutine[Any, Any, Any]]
    on_end: Callable[[BaseException | None], Any]


class Executor:
    """Starts each job immediately.  The dispatcher limits their number.

    A ThreadPoolExecutor would not do: a thread that hangs after its timeout would keep
    its place, and keep the process from ending.
    """

    def __init__(
        self,
        adapter: Adapter,
        pool_size: int,
        concurrency: int,
        loop: asyncio.AbstractEventLoop,
    ) -> None:
        adapter.open(pool_size)
        self.adapter = adapter
        self.async_adapter = adapter.for_async()
        # With two limits, tasks could hold one each, and wait for the other.
        self.permits = Permits(concurrency if adapter.has_own_limit else pool_size)
        self.loop = loop
        self.tasks: set[asyncio.Task[None]] = set()
        self.jobs: SimpleQueue[Job | None] = SimpleQueue()
        self.idle_threads = threading.Semaphore(0)

    def start(self, jobs: list[Job]) -> None:
        if awaited := [job for job in jobs if job.is_async]:
            self.loop.call_soon_threadsafe(self.create_tasks, awaited)
        for job in jobs:
            if not job.is_async:
                self.start_in_thread(job)

    def create_tasks(self, jobs: list[Job]) -> None:
        for job in jobs:
            task = self.loop.create_task(job.run(self.async_adapter, self.permits))
            self.tasks.add(task)
            task.add_done_callback(lambda task, job=job: self.on_done(task, job))

    def on_done(self, task: asyncio.Task[None], job: Job) -> None:
        self.tasks.remove(task)
        job.on_end(asyncio.CancelledError() if task.cancelled() else task.exception())

    def start_in_thread(self, job: Job) -> None:
        try:
            if not self.idle_threads.acquire(blocking=False):
                threading.Thread(target=self.serve, daemon=True).start()
        except RuntimeError as error:  # The system allows no more threads.
            job.on_end(error)
        else:
            self.jobs.put(job)

    def serve(self) -> None:
        while job := self.jobs.get():
            # As on the loop, a task does not see the context variables of earlier ones.
            error = Context().run(self.run_in_thread, job)
            self.idle_threads.release()
            job.on_end(error)
        self.jobs.put(None)  # End the next thread.

    def run_in_thread(self, job: Job) -> BaseException | None:
        try:
            with self.adapter.around():
                run_blocking(job.run(Blocking(self.adapter), self.permits))
        except BaseException as error:
            return error
        return None

    def close(self) -> None:
        """End the idle threads, and close the adapters.  The loop must still run."""
        self.jobs.put(None)
        closing = asyncio.run_coroutine_threadsafe(self.close_async(), self.loop)
        try:
            closing.result(2 * _GRACE)
        finally:
            self.adapter.close()

    async def close_async(self) -> None:
        if self.tasks:
            await asyncio.wait(self.tasks, timeout=_GRACE)
        await self.async_adapter.close()
