"""Settings that every test folder shares."""

import gc
import logging
import os
import signal
import subprocess
from collections.abc import Generator
from contextlib import contextmanager
from pathlib import Path

import pytest
import structlog
from hypothesis import settings

from tests.support.forked_process import ForkedPopen, fork_server

# A first call may compile a kernel, and the machines that run this are busy: time is no property.
# Fifty examples, not a hundred: each run draws others.
settings.register_profile("greedw", deadline=None, max_examples=50)
settings.load_profile("greedw")

# A shell without job control ignores SIGINT for what runs in its background, and children inherit
# that; here they must be interrupted as a person would do it. SIGHUP the same, under nohup.
signal.signal(signal.SIGINT, signal.default_int_handler)
signal.signal(signal.SIGHUP, signal.SIG_DFL)

# The developer's own node must stay out of it.
os.environ.pop("GREEDW_STATE_DIR", None)
os.environ["GREEDW_CONFIG"] = os.devnull
os.environ.pop("NOTIFY_SOCKET", None)

SLOW_LEFT_OUT = pytest.StashKey[int]()
WITHOUT_KERNELS = frozenset(
    {"links", "log", "membership", "node", "reduction", "simulation", "wire"}
)


def names_a_file(config: pytest.Config) -> bool:
    """Whether files or tests were asked for by name: somebody is at work on these."""
    return any(
        "::" in argument or (config.invocation_params.dir / argument).is_file()
        for argument in config.args
    )


@pytest.hookimpl(tryfirst=True)
def pytest_configure(config: pytest.Config) -> None:
    """Have the summary say what was left out for want of a package or a right."""
    config.option.reportchars += "s"


@pytest.hookimpl(optionalhook=True)
def pytest_xdist_auto_num_workers(config: pytest.Config) -> int:
    """Three processes, of which one waits for real daemons most of the time.

    A single one where they would only be waited for, or take the terminal.
    """
    alone = names_a_file(config) or config.option.capture == "no" or config.option.trace
    return 0 if alone or len(os.sched_getaffinity(0)) < 2 else 3


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Look for no garbage among what all tests have loaded, now or later: it took a third."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.freeze()
        gc.enable()


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(
    collector: pytest.Collector,
) -> Generator[None, pytest.CollectReport, pytest.CollectReport]:
    """Have each process begin with other folders: what one has compiled, the others load."""
    report = yield
    told = getattr(collector.config, "workerinput", None)
    if told is not None and isinstance(collector, pytest.Dir):
        first = len(report.result) * int(told["workerid"][2:]) // told["workercount"]
        report.result[:] = report.result[first:] + report.result[:first]
    return report


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Leave slow tests out, unless -m says what to run or they were asked for by name."""
    if hasattr(config, "workerinput"):
        items.sort(key=lambda item: item.path)  # all processes must have them in one order
    if names_a_file(config):
        return
    slow = [item for item in items if item.get_closest_marker("slow")]
    if slow and not config.option.markexpr:
        config.hook.pytest_deselected(items=slow)
        items[:] = [item for item in items if not item.get_closest_marker("slow")]
        config.stash[SLOW_LEFT_OUT] = len(slow)
    items[:] = spread(items)


def spread(items: list[pytest.Item]) -> list[pytest.Item]:
    """Return the tests in an order that keeps the processors busy; those of a file stay together.

    The first file starts daemons, which compile all kernels where none are kept yet. Meanwhile the
    others test what needs none. After that the rest of the files that wait for daemons come evenly
    among those that compute, the longest first, and none at the end.
    """
    files: dict[Path, list[pytest.Item]] = {}
    for item in items:
        files.setdefault(item.path, []).append(item)
    waiting = sorted((path for path in files if path.parent.name == "shell"), reverse=True)
    others = [path for path in files if path.parent.name != "shell"]
    others.sort(key=lambda path: path.parent.name not in WITHOUT_KERNELS)
    places = {path: number / len(others) for number, path in enumerate(others)}
    places |= {path: 0.2 + 0.5 * number / len(waiting) for number, path in enumerate(waiting)}
    places |= dict.fromkeys(waiting[:1], -1.0)
    return [item for path in sorted(files, key=places.__getitem__) for item in files[path]]


def pytest_sessionfinish(session: pytest.Session) -> None:
    if hasattr(session.config, "workeroutput"):
        session.config.workeroutput["slow_left_out"] = session.config.stash.get(SLOW_LEFT_OUT, 0)


@pytest.hookimpl(optionalhook=True)
def pytest_testnodedown(node) -> None:
    """Take the figure from a process that ran tests: each of them collected them all."""
    left_out = getattr(node, "workeroutput", {}).get("slow_left_out", 0)
    node.config.stash[SLOW_LEFT_OUT] = left_out or node.config.stash.get(SLOW_LEFT_OUT, 0)


def pytest_terminal_summary(
    terminalreporter: pytest.TerminalReporter, config: pytest.Config
) -> None:
    if left_out := config.stash.get(SLOW_LEFT_OUT, 0):
        tests = "1 slow test" if left_out == 1 else f"{left_out} slow tests"
        terminalreporter.write_line(f"{tests} left out: pytest -m slow runs them")


@pytest.fixture(scope="session")
def fork() -> Generator[None]:
    """Let ``ForkedPopen`` fork our programs from a process that has loaded the code."""
    with forking():
        yield


@contextmanager
def forking(*libraries: str) -> Generator[None]:
    """Fork them from a process that has loaded these libraries as well."""
    programs = ["greedw_daemon", "greedw_daemon.worker.main", "greedw_cli"]
    kinds = ["mnist-2nn", "mnist-cnn", "text-cnn", "pagerank"]
    # What workers are told, and Python reads early: none could be forked from a process without it.
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PYTHONHASHSEED", "0")
        patch.setenv("PYTHONUNBUFFERED", "1")
        with fork_server(programs, libraries=["typer", *libraries], kinds=kinds):
            yield


@pytest.fixture
def fork_workers(fork: None, monkeypatch: pytest.MonkeyPatch) -> None:
    """Let a daemon's code that runs in this process fork its workers as well."""
    monkeypatch.setattr(subprocess, "Popen", ForkedPopen)


@pytest.fixture(autouse=True)
def _own_environment() -> Generator[None]:
    """Remove what libraries leave there: no process could be forked in the place of one started."""
    before = dict(os.environ)
    yield
    if dict(os.environ) != before:
        os.environ.clear()
        os.environ.update(before)


@pytest.fixture(autouse=True)
def _own_logs() -> Generator[None]:
    """Let no test's log set-up reach the next: tests of what is logged read it from stdout."""
    root = logging.getLogger()
    handlers, level = root.handlers[:], root.level
    yield
    structlog.reset_defaults()
    root.handlers[:] = handlers
    root.setLevel(level)
