"""The name after ``--on`` is resolved as soon as the reports of the hosts decide it."""

import asyncio
from types import SimpleNamespace

import pytest

from greedw_daemon.control.whole_run_calls import ChooseHosts
from greedw_daemon.rpc import whole_run_calls
from greedw_p2p.cluster.whole_runs.placement import KnownHost
from greedw_p2p.cluster.whole_runs.records import HostDevice, HostReport
from greedw_p2p.errors import DaemonError, Exit


class Laptop:
    """A runtime that gets the desk's report after a number of the handler's pauses."""

    def __init__(self, report_after):
        self.pauses = 0
        self._report_after = report_after
        self._members = [SimpleNamespace(id=n, node=n, name=n) for n in ("laptop", "desk")]
        self.member = self._members[0]
        self.mesh = SimpleNamespace(members=self.contacts)

    @property
    def whole_runs(self):
        names = ["laptop", "desk"] if self.pauses >= self._report_after else ["laptop"]
        report = HostReport(HostDevice(allows_members=True))
        return SimpleNamespace(hosts={n: KnownHost(n, report, n == "laptop") for n in names})

    def members(self):
        return self._members

    def contacts(self):
        return self._members

    def is_responding(self, _node):
        return True

    async def pause(self, _seconds):
        self.pauses += 1


@pytest.fixture
def choose(monkeypatch):
    def run(laptop, on):
        monkeypatch.setattr(whole_run_calls, "asyncio", SimpleNamespace(sleep=laptop.pause))
        routes = whole_run_calls.WholeRunCalls(lambda: laptop).routes()
        (route,) = (one for one in routes if one.call is ChooseHosts)
        return asyncio.run(route.handler(ChooseHosts(on)))

    return run


@pytest.mark.parametrize("report_after", [0, 3])
def test_a_misspelled_name_fails_once_every_host_has_reported(choose, report_after):
    laptop = Laptop(report_after)
    with pytest.raises(DaemonError, match="no machine is named 'dsek'") as caught:
        choose(laptop, "dsek")
    assert caught.value.hint == "--on takes one of: desk, laptop, any"
    assert caught.value.exit_code == Exit.WRONG_USAGE
    assert laptop.pauses == report_after


@pytest.mark.parametrize(("on", "pauses"), [("laptop", 0), ("desk", 3)])
def test_a_correct_name_waits_only_for_its_own_report(choose, on, pauses):
    laptop = Laptop(report_after=3)
    assert choose(laptop, on).choice.named == on
    assert laptop.pauses == pauses
