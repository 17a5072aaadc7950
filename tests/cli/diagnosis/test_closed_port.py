"""What ``doctor`` says of a machine that nobody can dial, and of peers that do not answer."""

import pytest

from greedw_cli.diagnosis.findings import Verdict
from greedw_cli.diagnosis.links import link_findings, port_finding
from greedw_daemon.network.link_check import LinkCheckResult, PeerLink
from greedw_p2p.explain.responses import RateStatus

ADDRESS = "192.0.2.14:7946"
RATE = RateStatus(940.0, "traffic", 3000)
REFUSED = "no answer within 3 s"


def link(name: str, refusal: str | None = "") -> PeerLink:
    answer = LinkCheckResult(refusal, None if refusal is None else 4)
    return PeerLink(name, "192.0.2.15:7946", answer, 0.4, RATE, RATE)


def test_machine_that_nobody_can_dial_is_told_what_that_means_and_is_no_failure() -> None:
    found = port_finding(ADDRESS, [link("pi-1", REFUSED), link("pi-2", REFUSED)])
    assert found.verdict is Verdict.OK
    assert found.text.startswith(f"dials out only: {ADDRESS} cannot be dialled by pi-1 ({REFUSED})")
    assert "TCP port 7946" in found.advice


def test_cluster_in_which_nobody_can_be_dialled_fails() -> None:
    for links in ([], [link("pi-1", REFUSED)]):
        found = port_finding(ADDRESS, links, has_open_member=False)
        assert found.verdict is Verdict.FAIL
        assert found.advice.startswith("on one machine at least, let TCP port 7946 in")


@pytest.mark.parametrize("is_heard", [True, False])
def test_link_to_a_peer_that_does_not_answer_is_not_ok_however_well_it_was_measured(
    is_heard: bool,
) -> None:
    unheard = {} if is_heard else {"pi-2": " for 3 min"}
    found = {f.subject: f for f in link_findings([link("pi-1"), link("pi-2", None)], unheard)}
    assert found["to pi-1"].verdict is Verdict.OK
    assert found["to pi-2"].verdict is Verdict.WARN
    words = "connected, and does not answer" if is_heard else "not heard for 3 min"
    assert found["to pi-2"].text == words
    assert found["clock"].text == "within 4.0 ms of the clocks of pi-1"
    packets = found["packets"]
    if is_heard:
        assert packets.verdict is Verdict.FAIL
    else:
        assert (packets.verdict, packets.text) == (
            Verdict.OK,
            "16.4 kB at once pass to pi-1 and back",
        )


def test_nothing_is_ok_where_no_peer_is_heard_any_more() -> None:
    found = list(link_findings([link("pi-1", None)], {"pi-1": ""}))
    assert [finding.subject for finding in found] == ["clock", "to pi-1"]
    assert {finding.verdict for finding in found} == {Verdict.WARN}
