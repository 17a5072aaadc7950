"""A pytest plugin that lists the test files with the most CPU time, if ``--durations`` is given.

The CPU time includes the child processes that have exited. A shared fork server or cluster counts
for the test that tears it down, and a detached process is not counted.
"""

import os
from collections import Counter
from collections.abc import Generator

import pytest

_COUNTED_S = pytest.StashKey[float]()


def _cpu_s() -> float:
    return sum(os.times()[:4])


def pytest_collection_finish(session: pytest.Session) -> None:
    session.config.stash[_COUNTED_S] = _cpu_s()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(
    item: pytest.Item,
) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    report = yield
    before_s = item.config.stash[_COUNTED_S]
    item.config.stash[_COUNTED_S] = now_s = _cpu_s()
    report.cpu_s = now_s - before_s  # xdist sends all attributes to the main process
    return report


def pytest_terminal_summary(
    terminalreporter: pytest.TerminalReporter, config: pytest.Config
) -> None:
    if config.option.durations is None:
        return
    cpu_s, elapsed_s = Counter[str](), Counter[str]()
    for reports in terminalreporter.stats.values():
        for report in reports:
            if hasattr(report, "cpu_s"):
                cpu_s[report.fspath] += report.cpu_s
                elapsed_s[report.fspath] += report.duration
    terminalreporter.write_sep("=", f"CPU time per file, of {cpu_s.total():,.0f} s in all")
    for path, seconds in cpu_s.most_common(config.option.durations or None):
        terminalreporter.write_line(
            f"{seconds:7.1f} s CPU {elapsed_s[path]:7.1f} s elapsed  {path}"
        )
