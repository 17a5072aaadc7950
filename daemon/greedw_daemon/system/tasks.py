"""A set of background tasks that a component owns and cancels when it closes."""

import asyncio
from collections.abc import Coroutine
from typing import Any

from greedw_daemon.system.failures import report_failure


class TaskSet:
    """Keeps tasks referenced, reports their failures and cancels them with their owner.

    ``asyncio.TaskGroup`` is unsuitable, because one failing connection would cancel all others.
    """

    def __init__(self) -> None:
        self._tasks: set[asyncio.Task[None]] = set()

    def __len__(self) -> int:
        return len(self._tasks)

    def start(self, work: Coroutine[Any, Any, None], name: str) -> asyncio.Task[None]:
        """Run ``work`` as a task. An unhandled exception is reported as an internal error."""
        task = asyncio.get_running_loop().create_task(work, name=name)
        self._tasks.add(task)
        task.add_done_callback(self._done)
        return task

    async def finish(self) -> None:
        """Wait for the current tasks to finish, without cancelling them."""
        if self._tasks:
            await asyncio.wait(self._tasks)

    async def close(self) -> None:
        """Cancel all tasks except the calling one, and wait until they have ended."""
        tasks = self._tasks - {asyncio.current_task()}
        for task in tasks:
            task.cancel()
        if tasks:
            await asyncio.wait(tasks)

    def _done(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        error = None if task.cancelled() else task.exception()
        if error is not None:
            report_failure(f"task {task.get_name()!r}", error)
