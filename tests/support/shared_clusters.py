"""Lets the tests of a file share their daemons, without inheriting each other's leftovers."""

import contextlib
import gc
import os
import time
from pathlib import Path

import pytest

from greedw_daemon.control.calls import GetStatus
from greedw_daemon.harness.cluster import LocalCluster
from greedw_daemon.runs.directory import RunDirectory
from greedw_daemon.system.proc_files import children_of
from tests.support.forked_process import is_fork_server

IDLE_WAIT_S = 60.0

per_test = pytest.fixture(scope="class")
"""Declares a fixture that lends a cluster. Outside a class, it runs for each test, but before the
test's ordinary fixtures, whose variables and working directory the daemons must not inherit."""


class SharedClusters:
    def __init__(self, session):
        self._session = session
        self._open = {}

    def lend(self, opening, *arguments):
        """Yield the value of the context ``opening(*arguments)`` to one test.

        The value is a ``LocalCluster``, or has one as its ``cluster``. The next test gets the same
        value, unless this one fails or leaves something behind.
        """
        key = opening, arguments
        if key not in self._open:
            stack = contextlib.ExitStack()
            self._open[key] = stack, stack.enter_context(opening(*arguments))
        stack, value = self._open.pop(key)
        with stack:
            cluster = value if isinstance(value, LocalCluster) else value.cluster
            failures = self._session.testsfailed
            before = resources_of(cluster)
            with contextlib.ExitStack() as unless_clean:
                unless_clean.callback(_stop_runs, cluster)
                yield value
                if self._session.testsfailed > failures:
                    return
                _assert_no_leftovers(cluster, before)
                unless_clean.pop_all()
            self._open[key] = stack.pop_all(), value

    def close(self):
        with contextlib.ExitStack() as every:
            for stack, _ in self._open.values():
                every.push(stack)


@pytest.fixture(scope="module")
def shared_clusters(request):
    with contextlib.closing(SharedClusters(request.session)) as clusters:
        yield clusters


def resources_of(cluster):
    """Return the jobs, runs, processes and descriptors that a test could leave behind.

    A daemon's sockets and files are omitted, because it opens links and caches states on demand.
    """
    daemons = [daemon for daemon in cluster.daemons.values() if daemon.is_running()]
    children = set(children_of(os.getpid())) - {daemon.pid for daemon in daemons}
    found = {f"the test's child {pid}" for pid in children if not is_fork_server(pid)}
    found |= {f"the test's {one}" for one in _descriptors(os.getpid(), "pipe:", "socket:")}
    for daemon in daemons:
        jobs = daemon.send(GetStatus()).jobs
        runs = RunDirectory.all(daemon.state_dir)
        own = [f"job {job.id}" for job in jobs if not job.state.has_ended]
        own += [f"run {record.id}" for run, record in runs if run.is_running()]
        own += [f"worker {pid}" for pid in daemon.children()]
        own += [f"pipe {number}" for number, _ in enumerate(_descriptors(daemon.pid, "pipe:"))]
        found |= {f"{one} on {daemon.name}" for one in own}
    return found


def _descriptors(pid, *kinds):
    targets = []
    for link in Path(f"/proc/{pid}/fd").iterdir():
        with contextlib.suppress(FileNotFoundError):
            targets.append(str(link.readlink()))
    return [target for target in targets if target.startswith(kinds)]


def _assert_no_leftovers(cluster, before):
    gc.collect()  # the warning about an unclosed file belongs to this test
    cluster.check_running("the next test")
    deadline_s = time.monotonic() + IDLE_WAIT_S
    while leftovers := resources_of(cluster) - before:
        assert time.monotonic() < deadline_s, f"the test has left {', '.join(sorted(leftovers))}"
        time.sleep(0.1)


def _stop_runs(cluster):
    """Stop the scripts, which would continue without their daemons."""
    for daemon in cluster.daemons.values():
        for run, _ in RunDirectory.all(daemon.state_dir):
            run.stop()
