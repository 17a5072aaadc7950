"""``doctor`` findings for outbound-only machines and unresponsive peers."""

import pytest

from greedw_cli.diagnosis.findings import Verdict
from greedw_cli.diagnosis.links import link_findings, port_finding
from greedw_daemon.network.link_check import LinkCheckResult, PeerLink
from greedw_p2p.plan.explain.responses import RateStatus

ADDRESS = "192.0.2.14:7946"
RATE = RateStatus(940.0, "traffic", 3000)
REFUSED = "no response within 3 s"


def link(name: str, refusal: str | None = "") -> PeerLink:
    answer = LinkCheckResult(refusal, None if refusal is None else 4)
    return PeerLink(name, "192.0.2.15:7946", answer, 0.4, RATE, RATE)


def test_outbound_only_machine_gets_an_explanation_and_does_not_fail() -> None:
    found = port_finding(ADDRESS, [link("pi-1", REFUSED), link("pi-2", REFUSED)])
    assert found.verdict is Verdict.OK
    assert found.text.startswith(f"outbound only: {ADDRESS} is not reachable from pi-1 ({REFUSED})")
    assert "TCP port 7946" in found.advice


def test_cluster_fails_if_no_member_accepts_connections() -> None:
    for links in ([], [link("pi-1", REFUSED)]):
        found = port_finding(ADDRESS, links, has_open_member=False)
        assert found.verdict is Verdict.FAIL
        assert found.advice.startswith("on at least one machine, open TCP port 7946")


@pytest.mark.parametrize("is_reachable", [True, False])
def test_link_to_an_unresponsive_peer_warns_despite_good_measurements(
    is_reachable: bool,
) -> None:
    unreachable = {} if is_reachable else {"pi-2": " for 3 min"}
    found = {f.subject: f for f in link_findings([link("pi-1"), link("pi-2", None)], unreachable)}
    assert found["to pi-1"].verdict is Verdict.OK
    assert found["to pi-2"].verdict is Verdict.WARN
    expected = "connected, but not responding" if is_reachable else "unreachable for 3 min"
    assert found["to pi-2"].text == expected
    assert found["clock"].text == "within 4.0 ms of the clocks of pi-1"
    packets = found["packets"]
    if is_reachable:
        assert packets.verdict is Verdict.FAIL
    else:
        assert (packets.verdict, packets.text) == (
            Verdict.OK,
            "a message of 16.4 kB reaches pi-1 and returns",
        )


def test_all_findings_warn_if_no_peer_is_reachable() -> None:
    found = list(link_findings([link("pi-1", None)], {"pi-1": ""}))
    assert [finding.subject for finding in found] == ["clock", "to pi-1"]
    assert {finding.verdict for finding in found} == {Verdict.WARN}
