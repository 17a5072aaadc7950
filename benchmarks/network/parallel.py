"""Concurrent tasks, each in its own process and with its own slot for a network."""

import multiprocessing
from collections.abc import Callable, Mapping
from multiprocessing.connection import wait
from multiprocessing.process import BaseProcess

from network.bed import uninterrupted


def run_tasks(tasks: Mapping[str, Callable[[int], object]], jobs: int) -> list[str]:
    """Run ``jobs`` tasks at a time, in order, and return the names of those that failed.

    A task's argument is a free slot from 1 to ``jobs``. Tasks must bound their own waits, and clean
    up on SIGTERM (see ``prepare_process``).
    """
    waiting, failed = list(tasks), list[str]()
    running: dict[int, BaseProcess] = {}
    try:
        while waiting or running:
            for slot in range(1, jobs + 1):
                if waiting and slot not in running:
                    name = waiting.pop(0)
                    process = multiprocessing.get_context("fork").Process(
                        target=tasks[name], args=(slot,), name=name
                    )
                    process.start()
                    running[slot] = process
            ended = wait([each.sentinel for each in running.values()])
            for slot in [slot for slot, each in running.items() if each.sentinel in ended]:
                running[slot].join()
                if (done := running.pop(slot)).exitcode:
                    failed.append(done.name)
    finally:
        with uninterrupted():
            for each in running.values():
                each.terminate()
            for each in running.values():
                each.join()
    return failed
