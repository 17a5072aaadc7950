"""Settings and fixtures shared by all test directories."""

import gc
import logging
import os
import signal
import subprocess
from collections import Counter
from collections.abc import Callable, Generator
from contextlib import ExitStack, contextmanager
from functools import cache
from importlib.util import find_spec
from pathlib import Path

import pytest
import structlog
from hypothesis import settings

from greedw_daemon.process.kernels import planner_loops
from greedw_p2p.plan.compiled_loops import LOOPS
from tests.support.forked_process import SCRIPTS_VARIABLE, ForkedPopen, ForkServer, fork_server

pytest_plugins = [
    "pytester",
    "tests.support.file_times",
    "tests.support.shared_clusters",
    "tests.support.skipped_before",
]
for package in Path(__file__).parent.glob("support/*/__init__.py"):
    pytest.register_assert_rewrite(f"tests.support.{package.parent.name}")

# No deadline: a first call may compile a kernel, and test machines are often busy. Fifty examples
# instead of the default 100 suffice, because each run draws different ones.
settings.register_profile("greedw", deadline=None, max_examples=50)
settings.load_profile("greedw")

# A shell without job control ignores SIGINT in background commands, as nohup does SIGHUP, and
# children inherit that. Restore the defaults so that tests can interrupt their subprocesses.
signal.signal(signal.SIGINT, signal.default_int_handler)
signal.signal(signal.SIGHUP, signal.SIG_DFL)

# Isolate the tests from the developer's own node.
os.environ.pop("GREEDW_STATE_DIR", None)
os.environ["GREEDW_CONFIG"] = os.devnull
os.environ["GREEDW_NODE_ROLE"] = "single"  # also on a host with several GPUs
os.environ["_GREEDW_KEEP_VARIABLES"] = "1"  # workers need those of the fork server and the tests
os.environ.pop("NOTIFY_SOCKET", None)
# Without this directory, greedw finds no systemd user instance, and creates no service or scope.
os.environ["XDG_RUNTIME_DIR"] = os.devnull
# Without this bus, it takes no lock against a suspend.
os.environ["DBUS_SYSTEM_BUS_ADDRESS"] = "disabled:"

# Idle threads of PyTorch and OpenBLAS would spin, and take the cores from the other tests.
os.environ["OMP_WAIT_POLICY"] = "PASSIVE"
os.environ["OPENBLAS_THREAD_TIMEOUT"] = "4"

# The default of 700 allocations makes simulated clusters spend much of their time in collections.
gc.set_threshold(20_000)

LOOPS.provide = planner_loops  # as in a daemon, large clusters use the compiled planner

SLOW_DESELECTED = pytest.StashKey[int]()
COLLECTED_CASES = pytest.StashKey[Counter[str]]()
WITH_DAEMONS = ("shell", "scripts", "runs", "slurm", "stored")
WITHOUT_KERNELS = frozenset(
    {"links", "log", "membership", "node", "reduction", "simulation", "wire"}
)
PRELOADED = {
    # The first optimizer of a process imports torch._dynamo, which takes as long as torch.
    "torch": ["torch._dynamo.config"],
    "transformers": ["transformers.trainer", "transformers.models.llama.modeling_llama", "peft"],
    "lightning": ["lightning.pytorch", "transformers.trainer"],
}
"""The modules that each framework's fork server imports."""


def names_a_file(config: pytest.Config) -> bool:
    """Return whether the command line names specific files or tests."""
    return any(
        "::" in argument or (config.invocation_params.dir / argument).is_file()
        for argument in config.args
    )


@pytest.hookimpl(tryfirst=True)
def pytest_configure(config: pytest.Config) -> None:
    """List skipped tests in the summary, to show missing packages or privileges."""
    config.option.reportchars += "s"


@pytest.hookimpl(optionalhook=True)
def pytest_xdist_auto_num_workers(config: pytest.Config) -> int:
    """Use three processes, one of which mostly waits for real daemons.

    Run without xdist on a single core, for named files (worker startup would dominate), or if the
    run needs the terminal.
    """
    is_serial = names_a_file(config) or config.option.capture == "no" or config.option.trace
    return 0 if is_serial or len(os.sched_getaffinity(0)) < 2 else 3


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Exclude objects created by test collection from garbage collection.

    Scanning them took a third of the time.
    """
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
    """Start each process in different directories, so they share compiled kernels."""
    report = yield
    worker_input = getattr(collector.config, "workerinput", None)
    if worker_input is not None and isinstance(collector, pytest.Dir):
        first = (
            len(report.result) * int(worker_input["workerid"][2:]) // worker_input["workercount"]
        )
        report.result[:] = report.result[first:] + report.result[:first]
    return report


def pytest_itemcollected(item: pytest.Item) -> None:
    """Apply the markers that depend on the position of a parametrized test's case."""
    if not isinstance(item, pytest.Function):
        return
    collected = item.parent.stash.setdefault(COLLECTED_CASES, Counter())
    collected[item.originalname] += 1
    position = collected[item.originalname]
    if position > 1 and item.get_closest_marker("slow_variants"):
        item.add_marker("slow")
    boundary = item.get_closest_marker("boundary")
    if boundary and position > boundary.kwargs.get("cases", position):
        item.own_markers.remove(boundary)


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Deselect slow tests, unless ``-m`` is given or tests are requested by name."""
    if hasattr(config, "workerinput"):
        items.sort(key=lambda item: item.path)  # xdist requires the same order in all processes
    if names_a_file(config):
        return
    slow = [item for item in items if item.get_closest_marker("slow")]
    if slow and not config.option.markexpr:
        config.hook.pytest_deselected(items=slow)
        items[:] = [item for item in items if not item.get_closest_marker("slow")]
        config.stash[SLOW_DESELECTED] = len(slow)
    items[:] = spread(items)


def spread(items: list[pytest.Item]) -> list[pytest.Item]:
    """Order the tests to keep the CPUs busy. The tests of a file stay together.

    The first file starts daemons, which compile all kernels if the cache is empty. Meanwhile the
    other processes run tests that need no kernels. The remaining files that wait for daemons are
    spread evenly among the CPU-bound files, and none is placed at the end.
    """
    files: dict[Path, list[pytest.Item]] = {}
    for item in items:
        files.setdefault(item.path, []).append(item)
    others = [path for path in files if path.parent.name not in WITH_DAEMONS]
    others.sort(key=lambda path: path.parent.name not in WITHOUT_KERNELS)
    places = {path: number / len(others) for number, path in enumerate(others)}
    for directory in WITH_DAEMONS:
        waiting = sorted((path for path in files if path.parent.name == directory), reverse=True)
        places |= {path: 0.2 + 0.5 * number / len(waiting) for number, path in enumerate(waiting)}
        if directory == "shell":
            places |= dict.fromkeys(waiting[:1], -1.0)
    return [item for path in sorted(files, key=places.__getitem__) for item in files[path]]


def pytest_sessionfinish(session: pytest.Session) -> None:
    if hasattr(session.config, "workeroutput"):
        session.config.workeroutput["slow_left_out"] = session.config.stash.get(SLOW_DESELECTED, 0)


@pytest.hookimpl(optionalhook=True)
def pytest_testnodedown(node) -> None:
    """Read the number of deselected slow tests from a worker. Each worker collects all tests."""
    deselected = getattr(node, "workeroutput", {}).get("slow_left_out", 0)
    node.config.stash[SLOW_DESELECTED] = deselected or node.config.stash.get(SLOW_DESELECTED, 0)


def pytest_terminal_summary(
    terminalreporter: pytest.TerminalReporter, config: pytest.Config
) -> None:
    if deselected := config.stash.get(SLOW_DESELECTED, 0):
        tests = "1 slow test" if deselected == 1 else f"{deselected} slow tests"
        terminalreporter.write_line(
            f"{tests} deselected; to include slow tests, use pytest -m slow"
        )


@pytest.fixture(scope="session")
def fork() -> Generator[None]:
    """Let ``ForkedPopen`` fork greedw's programs from a process that has imported the code."""
    with forking():
        yield


@contextmanager
def forking(*libraries: str) -> Generator[None]:
    """Run a fork server that has also imported ``libraries``."""
    programs = ["greedw_daemon", "greedw_daemon.worker.main", "greedw_cli"]
    kinds = ["mnist-2nn", "mnist-cnn", "text-cnn", "pagerank"]
    # Workers get these variables and Python reads them at startup, so the fork server needs them
    # too.
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PYTHONHASHSEED", "0")
        patch.setenv("PYTHONUNBUFFERED", "1")
        with fork_server(programs, libraries=["typer", *libraries], kinds=kinds):
            yield


@pytest.fixture(scope="session")
def _shared_server(fork: None) -> Generator[Callable[[str], ForkServer | None]]:
    """Yield a function that returns the fork server of a framework, and starts it on first use."""
    default = ForkedPopen.server

    @cache
    def server_of(framework: str) -> ForkServer | None:
        if not find_spec(framework):
            return default
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(ForkedPopen, "server", default)
            libraries = [name for name in PRELOADED[framework] if find_spec(name.split(".")[0])]
            servers.enter_context(forking(*libraries))
            return ForkedPopen.server

    with ExitStack() as servers:
        yield server_of


def _fork_fixture(framework: str) -> object:
    @pytest.fixture(scope="module")
    def fork_framework(_shared_server: Callable[[str], ForkServer | None]) -> Generator[None]:
        """Fork a module's processes from a shared server that has imported a framework."""
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(ForkedPopen, "server", _shared_server(framework))
            yield

    return fork_framework


fork_pytorch = _fork_fixture("torch")
fork_transformers = _fork_fixture("transformers")
fork_lightning = _fork_fixture("lightning")


@pytest.fixture
def fork_workers(fork: None, monkeypatch: pytest.MonkeyPatch) -> None:
    """Make daemon code that runs in the test process fork its workers too."""
    monkeypatch.setattr(subprocess, "Popen", ForkedPopen)


@pytest.fixture
def fork_scripts(monkeypatch: pytest.MonkeyPatch) -> None:
    """Fork scripts too, under python and ``greedw run``, and the processes that load programs.

    A forked script has its libraries before greedw's hooks and its seed. Tests of that order, and
    one test of each framework, must therefore start their scripts normally.
    """
    monkeypatch.setenv(SCRIPTS_VARIABLE, "1")
    monkeypatch.setenv("GREEDW_THREADS", "1")  # as in the fork server
    monkeypatch.setattr(subprocess, "Popen", ForkedPopen)


@pytest.fixture(scope="module", autouse=True)
def _frozen_heap() -> None:
    """Exclude the libraries and caches of earlier test modules from garbage collection."""
    gc.collect()
    gc.freeze()


@pytest.fixture(autouse=True)
def _own_environment() -> Generator[None]:
    """Restore the environment. Variables that libraries leave behind would prevent forking."""
    before = dict(os.environ)
    yield
    if dict(os.environ) != before:
        os.environ.clear()
        os.environ.update(before)


@pytest.fixture(autouse=True)
def _own_logs() -> Generator[None]:
    """Reset logging after each test, because tests of log output read it from stdout."""
    root = logging.getLogger()
    handlers, level = root.handlers[:], root.level
    structlog.configure()
    yield
    structlog.reset_defaults()
    root.handlers[:] = handlers
    root.setLevel(level)
