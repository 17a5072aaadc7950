import gc
from collections.abc import Generator

import pytest

from greedw_p2p.links import estimate, probe
from greedw_p2p.testing.memoization import memoized_plans

from .voters import Voter, waiting_voter

WHOLE_BYTES_MAX = probe.PROBE_BYTES_MAX


@pytest.fixture(autouse=True)
def _plans_made_once() -> Generator[None]:
    """Let the nodes of a simulated cluster share their plans: it saves half of the time.

    That they leave the same trace without it is tested in tests/simulation.
    """
    with memoized_plans():
        yield


@pytest.fixture(autouse=True)
def _no_search_for_cycles() -> Generator[None]:
    """Let it wait for the end of a test, as in the simulator's own runs."""
    gc.disable()
    yield
    gc.enable()


@pytest.fixture(autouse=True)
def _small_probes(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let probes stay as small as the first: their pieces were nearly half of all messages.

    They grow for the sake of bursts, which simulated links do not let pass.
    """
    for module in (probe, estimate):
        monkeypatch.setattr(module, "PROBE_BYTES_MAX", probe.PROBE_BYTES_FIRST)


@pytest.fixture
def whole_probes(_small_probes: None, monkeypatch: pytest.MonkeyPatch) -> None:
    """Let them grow all the same, where it matters what is measured, and when."""
    for module in (probe, estimate):
        monkeypatch.setattr(module, "PROBE_BYTES_MAX", WHOLE_BYTES_MAX)


@pytest.fixture
def voter() -> Voter:
    return waiting_voter()
