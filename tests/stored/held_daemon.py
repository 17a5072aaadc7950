"""A release's daemon that holds some whole runs in a short phase: ``python -P held_daemon.py``.

The last word of a run's command selects the phase. A hold only delays work, as a slow disk or link
does, so all files are the release's own. With ``--deliver``, this program delivers one run instead,
and exits between two renames.

This module follows the internal names of the newest release with a sample in whole-runs/.
"""

import asyncio
import itertools
import os
import runpy
import sys
from pathlib import Path

from greedw_daemon.whole_runs import service
from greedw_daemon.whole_runs.context import CONTENTS_NAME
from greedw_daemon.whole_runs.directories import SentFiles, read_sent_run
from greedw_daemon.whole_runs.host.hosting import RunHost
from greedw_daemon.whole_runs.host.preparation import RunPreparer
from greedw_daemon.whole_runs.origin import delivery, staging
from greedw_daemon.whole_runs.origin.result_download import ResultDownload
from greedw_daemon.whole_runs.origin.sending import RunSender
from greedw_p2p.cluster.whole_runs import origin

RENAMES = 2
"""The checkpoint has arrived, and the earlier model has left, but the new one is still staged."""


def case_of(order):
    return order.submission.command_line.split()[-1]


def hold(owner, name, is_held):
    """Make a coroutine method wait forever if ``is_held`` accepts its arguments."""
    original = getattr(owner, name)

    async def method(*arguments):
        if is_held(*arguments):
            await asyncio.Event().wait()
        return await original(*arguments)

    setattr(owner, name, method)


def run_daemon():
    place, orders_for = origin._place, service.orders_for
    origin._place = lambda run, *rest: (
        run if case_of(run.order) == "unplaced" else place(run, *rest)
    )
    service.orders_for = lambda *arguments: tuple(
        order for order in orders_for(*arguments) if case_of(order) != "offered"
    )
    hold(RunPreparer, "_provide_project", lambda _, order, _turn: case_of(order) == "receiving")
    hold(
        ResultDownload,
        "_fetch_parts",
        lambda self, name, *_: (case_of(self._order), name) == ("fetching", CONTENTS_NAME),
    )
    hold(RunSender, "_deliver", lambda _, run: case_of(run.order) in {"delivering", "applying"})
    hold(RunHost, "_clean", lambda _, attempt: case_of(attempt.order) == "released")
    runpy.run_module("greedw_daemon", run_name="__main__", alter_sys=True)


def deliver_partly(state_dir, name):
    rename, count = staging.rename_without_replacing, itertools.count()
    staging.rename_without_replacing = lambda *paths: (
        rename(*paths) if next(count) < RENAMES else os._exit(0)
    )
    run = read_sent_run(state_dir, name)
    delivery.deliver(SentFiles.of(state_dir, run), run.order.submission)
    sys.exit("the delivery was not interrupted")


if __name__ == "__main__":
    if sys.argv[1] == "--deliver":
        deliver_partly(Path(sys.argv[2]), sys.argv[3])
    else:
        run_daemon()
