"""Upgrade readiness: which machines may restart together, and the messages printed."""

import pytest

from greedw_cli.cluster.upgrade import lines_of, summary_of
from greedw_daemon.upgrading.command import check_readiness, compare_builds
from greedw_daemon.upgrading.readiness import Readiness, check_trials
from greedw_daemon.upgrading.upgrader import Trial
from greedw_p2p.config import Address, Config, Member
from greedw_p2p.errors import DaemonError
from greedw_p2p.ids import Incarnation, NodeId

NAMES = {NodeId(f"{number:032x}"): name for number, name in enumerate(("attic", "desk", "pi"), 1)}
ATTIC, DESK, PI = NAMES
CONFIG = Config(
    tuple(
        Member(node, Incarnation(1), name, Address("192.0.2.1", 7946))
        for node, name in NAMES.items()
    )
)
READY = Trial("0.2.0 (aa)", "0.3.0 (bb)")
LEFT_BEHIND = Trial("0.2.0 (aa)", "0.2.0 (aa)")
BROKEN = Trial("0.2.0 (aa)", "0.3.0 (bb)", "No module named numba")


def compare(**trials):
    by_node = {node: trials[name] for node, name in NAMES.items() if name in trials}
    return compare_builds(CONFIG, ATTIC, by_node, NAMES)


def test_machines_that_have_the_same_build_restart_together():
    found = compare(attic=READY, desk=READY, pi=READY)
    assert found.target == "0.3.0 (bb)"
    assert found.is_needed
    assert [machine.readiness for machine in found.machines] == [Readiness.READY] * 3
    check_readiness(found, CONFIG, leave_out=False)


def test_no_upgrade_is_needed_when_all_run_the_installed_build():
    assert not compare(attic=LEFT_BEHIND, desk=LEFT_BEHIND, pi=LEFT_BEHIND).is_needed


def test_machine_with_a_different_build_is_reported_and_can_be_left_out():
    found = compare(attic=READY, desk=READY, pi=LEFT_BEHIND)
    with pytest.raises(DaemonError, match=r"pi has 0\.2\.0 \(aa\)") as refused:
        check_readiness(found, CONFIG, leave_out=False)
    assert "--leave-out" in refused.value.hint
    check_readiness(found, CONFIG, leave_out=True)


def test_offline_machine_does_not_block_the_upgrade():
    found = compare(attic=READY, desk=READY)
    assert [machine.name for machine in found.with_readiness(Readiness.SILENT)] == ["pi"]
    check_readiness(found, CONFIG, leave_out=False)


@pytest.mark.parametrize("leave_out", [False, True])
def test_upgrade_is_refused_when_the_new_build_does_not_start(leave_out):
    found = compare(attic=READY, desk=BROKEN, pi=READY)
    with pytest.raises(DaemonError, match="desk: No module named numba"):
        check_readiness(found, CONFIG, leave_out=leave_out)


def test_upgrade_is_refused_when_the_ready_machines_are_not_a_quorum():
    found = compare(attic=READY, desk=LEFT_BEHIND, pi=LEFT_BEHIND)
    with pytest.raises(DaemonError, match="would have no quorum without: desk, pi"):
        check_readiness(found, CONFIG, leave_out=True)


def test_check_fails_when_a_damaged_installation_has_a_different_digest():
    damaged = Trial("0.2.0 (aa)", "0.3.0 (cc)", "SyntaxError")
    found = compare(attic=READY, desk=READY, pi=damaged)
    with pytest.raises(DaemonError, match="pi: SyntaxError"):
        check_trials(found, leave_out=False)
    check_trials(found, leave_out=True)
    assert lines_of(found.machines)[2].endswith("does not start: SyntaxError")


@pytest.mark.parametrize(
    ("trials", "expected"),
    [
        ((READY, READY, READY), "run greedw upgrade to restart"),
        ((LEFT_BEHIND,) * 3, "All machines already run greedw 0.2.0 (aa), which is the installed"),
        ((LEFT_BEHIND,) * 2, "All machines that answer already run"),
        ((READY, READY, LEFT_BEHIND), "pi has a different version installed"),
        ((LEFT_BEHIND, READY, READY), "desk and pi have a different version installed"),
    ],
)
def test_summary_recommends_an_upgrade_only_if_it_would_restart_the_machines(trials, expected):
    found = compare(**dict(zip(NAMES.values(), trials, strict=False)))
    assert expected in summary_of(found, leave_out=False)


def test_failure_shared_by_several_machines_is_printed_once():
    broken = Trial(READY.running, READY.installed, "SyntaxError")
    found = compare(attic=broken, desk=READY, pi=broken)
    with pytest.raises(DaemonError, match="attic, pi: SyntaxError") as caught:
        check_trials(found, leave_out=False)
    assert "\n".join([*lines_of(found.machines), str(caught.value)]).count("SyntaxError") == 1
