"""A pytest plugin that marks the tests that the previous run has skipped as ``skipped_before``.

``.ci/run`` runs the README's test command, installs PyTorch and a browser, and then runs these
tests without repeating the others.
"""

import pytest

MARKER = "skipped_before"
_CACHE_KEY = "greedw/skipped"


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if MARKER not in config.option.markexpr:
        return
    stored = config.cache.get(_CACHE_KEY, None)
    if stored is None:
        raise pytest.UsageError(f"-m {MARKER} needs an earlier run of pytest in this directory")
    skipped = set(stored)
    for item in items:
        # A module that is skipped at its import is reported as a whole.
        if any(node.nodeid in skipped for node in item.listchain()):
            item.add_marker(MARKER)


def pytest_terminal_summary(
    terminalreporter: pytest.TerminalReporter, config: pytest.Config
) -> None:
    if not config.option.collectonly and hasattr(config, "cache"):
        reports = terminalreporter.stats.get("skipped", ())
        config.cache.set(_CACHE_KEY, sorted({report.nodeid for report in reports}))
