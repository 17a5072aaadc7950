import gc
from collections.abc import Generator

import pytest

from greedw_p2p.links import estimate, probe
from greedw_p2p.testing.memoization import memoized_plans

from .voters import Voter, waiting_voter

ORIGINAL_PROBE_BYTES_MAX = probe.PROBE_BYTES_MAX


@pytest.fixture(autouse=True)
def _memoize_plans() -> Generator[None]:
    """Share plans between the nodes of a simulated cluster, which halves the run time.

    tests/simulation checks that the trace is the same without sharing.
    """
    with memoized_plans():
        yield


@pytest.fixture(autouse=True)
def _disable_gc() -> Generator[None]:
    """Disable cyclic garbage collection during a test, as the simulator's runs do."""
    gc.disable()
    yield
    gc.enable()


@pytest.fixture(autouse=True)
def _small_probes(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep all probes at the initial size; otherwise they are nearly half of all messages.

    Probes grow to get past a link's burst allowance, which simulated links do not have.
    """
    for module in (probe, estimate):
        monkeypatch.setattr(module, "PROBE_BYTES_MAX", probe.PROBE_BYTES_FIRST)


@pytest.fixture
def full_size_probes(_small_probes: None, monkeypatch: pytest.MonkeyPatch) -> None:
    """Restore probe growth, for tests that depend on the results or timing of probes."""
    for module in (probe, estimate):
        monkeypatch.setattr(module, "PROBE_BYTES_MAX", ORIGINAL_PROBE_BYTES_MAX)


@pytest.fixture
def voter() -> Voter:
    return waiting_voter()
