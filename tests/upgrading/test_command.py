"""Who may restart together, and what a person is told who left a machine behind."""

import pytest

from greedw_cli.cluster.upgrade import lines_of, summary_of
from greedw_daemon.upgrading.command import Readiness, check_readiness, check_trials, compare_builds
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


def prospect(**trials):
    told = {node: trials[name] for node, name in NAMES.items() if name in trials}
    return compare_builds(CONFIG, ATTIC, told, NAMES)


def test_machines_that_have_the_same_build_restart_together():
    found = prospect(attic=READY, submission=READY, pi=READY)
    assert found.target == "0.3.0 (bb)"
    assert found.is_needed
    assert [machine.readiness for machine in found.machines] == [Readiness.READY] * 3
    check_readiness(found, CONFIG, leave_out=False)


def test_nothing_is_news_where_all_run_what_is_installed():
    assert not prospect(attic=LEFT_BEHIND, submission=LEFT_BEHIND, pi=LEFT_BEHIND).is_needed


def test_a_machine_with_another_build_is_named_and_may_be_left_out():
    found = prospect(attic=READY, submission=READY, pi=LEFT_BEHIND)
    with pytest.raises(DaemonError, match=r"pi has 0\.2\.0 \(aa\)") as refused:
        check_readiness(found, CONFIG, leave_out=False)
    assert "--leave-out" in refused.value.hint
    check_readiness(found, CONFIG, leave_out=True)


def test_a_machine_that_is_off_holds_nobody_up():
    found = prospect(attic=READY, submission=READY)
    assert [machine.name for machine in found.with_readiness(Readiness.SILENT)] == ["pi"]
    check_readiness(found, CONFIG, leave_out=False)


@pytest.mark.parametrize("leave_out", [False, True])
def test_nothing_restarts_where_the_new_build_does_not_start(leave_out):
    found = prospect(attic=READY, submission=BROKEN, pi=READY)
    with pytest.raises(DaemonError, match="desk: No module named numba"):
        check_readiness(found, CONFIG, leave_out=leave_out)


def test_nothing_restarts_that_could_not_go_on_without_the_rest():
    found = prospect(attic=READY, submission=LEFT_BEHIND, pi=LEFT_BEHIND)
    with pytest.raises(DaemonError, match="could not go on without the others: desk, pi"):
        check_readiness(found, CONFIG, leave_out=True)


def test_check_fails_where_a_damaged_installation_has_another_digest():
    damaged = Trial("0.2.0 (aa)", "0.3.0 (cc)", "SyntaxError")
    found = prospect(attic=READY, submission=READY, pi=damaged)
    with pytest.raises(DaemonError, match="pi: SyntaxError"):
        check_trials(found, leave_out=False)
    check_trials(found, leave_out=True)
    assert lines_of(found.machines)[2].endswith("does not start: SyntaxError")


@pytest.mark.parametrize(
    ("trials", "expected"),
    [
        ((READY, READY, READY), "greedw upgrade does it"),
        ((LEFT_BEHIND,) * 3, "All machines run greedw 0.2.0 (aa) already, which is what is"),
        ((LEFT_BEHIND,) * 2, "All machines that answer run"),
        ((READY, READY, LEFT_BEHIND), "pi has another version installed"),
        ((LEFT_BEHIND, READY, READY), "desk and pi have another version installed"),
    ],
)
def test_summary_recommends_an_upgrade_only_if_it_would_restart_the_machines(trials, expected):
    found = prospect(**dict(zip(NAMES.values(), trials, strict=False)))
    assert expected in summary_of(found, leave_out=False)


def test_failure_that_machines_share_is_printed_once():
    broken = Trial(READY.running, READY.installed, "SyntaxError")
    found = prospect(attic=broken, submission=READY, pi=broken)
    with pytest.raises(DaemonError, match="attic, pi: SyntaxError") as caught:
        check_trials(found, leave_out=False)
    assert "\n".join([*lines_of(found.machines), str(caught.value)]).count("SyntaxError") == 1
