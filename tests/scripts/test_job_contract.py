"""What a script can expect from its run and its jobs, on real daemons and with ``forked_jobs.py``.

Most tests of scripts use the forks, which are only valid as long as they behave like the daemons.
"""

import inspect
import json

import pytest

pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]'")

from greedw_p2p.scripts.recipes.step_values import OUTCOME_FIELDS
from greedw_p2p.scripts.script_process.script_job import PendingJob, ScriptJob, ScriptRun
from tests.scripts import forked_jobs
from tests.scripts.conftest import WAIT_S, Reference
from tests.support.hand_over import OWN_STEPS, run_with_hand_over

pytestmark = pytest.mark.slow


@pytest.fixture(params=["forks", "daemons"])
def run(request, pair, call, project, fork_scripts, greedw, start_greedw):
    """Return a function that runs ``contract.py``, checks its result, and returns its report."""

    def run_and_compare(*actions, hands_over=False):
        script, found, expected = (project / one for one in ("contract.py", "found", "expected"))
        reference = Reference.start(script.name, expected.name, *actions)
        words = script.name, found.name, *actions
        if request.param == "forks":
            options = {"has_jobs": True, "script": script, "own_steps": OWN_STEPS * hands_over}
            call(forked_jobs.run_in_fork, "torch", [found, *actions], **options)
        elif hands_over:
            run_with_hand_over(start_greedw, pair, *words, limit_s=WAIT_S)
        else:
            options = "--state-dir", pair.first.state_dir, "--together"
            done = greedw("run", *options, *words, limit_s=WAIT_S)
            assert done.code == 0, done
        reference.output()
        report, alone = (json.loads(path.read_text()) for path in (found, expected))
        assert report["weights"] == pytest.approx(alone["weights"], abs=1e-5)
        assert report["losses"] == pytest.approx(alone["losses"], abs=1e-5)
        for step, loss in report["job_losses"].items():
            assert loss == pytest.approx(alone["losses"][step], abs=1e-5)
        return report

    return run_and_compare


def followed_steps(report):
    return list(map(int, report["job_losses"]))


def test_submitted_job_has_each_loss_and_the_outcomes_for_the_checks(run):
    report = run()

    assert report["calls"] == [["submit"], ["end_job", 16]]
    assert report["jobs"] == [[0, [4, 8, 12, 16]]]
    assert followed_steps(report) == list(range(1, 17))
    checked = [
        int(step) for step, names in report["values"].items() if {*OUTCOME_FIELDS} <= {*names}
    ]
    assert checked == [1, 5]


def test_pending_job_starts_after_the_step_at_which_it_is_ready(run):
    report = run(hands_over=True)

    assert report["calls"] == [["reserve"], ["hand_over", OWN_STEPS], ["end_job", 16]]
    assert report["jobs"] == [[OWN_STEPS, [8, 12, 16]]]
    assert followed_steps(report) == list(range(OWN_STEPS + 1, 17))


def test_early_end_has_the_weights_of_its_step(run):
    report = run("break")

    assert report["calls"] == [["submit"], ["end_job", 16], ["leaving_job", 9]]
    assert followed_steps(report) == list(range(1, 10))


def test_further_job_continues_after_a_change(run):
    report = run("change")

    assert report["calls"] == [["submit"], ["leaving_job", 8], ["submit"], ["end_job", 16]]
    assert report["jobs"] == [[0, [4, 8, 12, 16]], [10, [12, 16]]]


def test_members_refusal_of_a_step_arrives_after_the_earlier_losses(run):
    report = run("write")

    assert report["failed"] == [["loss_of", 10]]
    assert report["calls"][:2] == [["submit"], ["leaving_job", 9]]
    assert followed_steps(report)[:9] == list(range(1, 10))
    assert 10 not in followed_steps(report)


@pytest.mark.parametrize(
    ("protocol", "stand_in", "omitted"),
    [
        # ``ForkedState`` reads the states directly, and a forked job never waits for a device.
        (ScriptJob, forked_jobs.ForkedJob, {"state_after", "stored_state"}),
        (PendingJob, forked_jobs.ForkedPendingJob, {"wait_at_start"}),
        # A forked run is never one of ``greedw check``.
        (ScriptRun, forked_jobs.ForkedRun, {"replace_queued", "conclude_check"}),
    ],
)
def test_stand_in_has_the_methods_of_its_protocol(protocol, stand_in, omitted):
    def kinds(method):
        return [one.kind for one in inspect.signature(method).parameters.values()]

    methods = {
        name for name, _ in inspect.getmembers(protocol, inspect.isfunction) if name[0] != "_"
    }

    assert methods - set(dir(stand_in)) == omitted
    for name in methods - omitted:
        assert kinds(getattr(stand_in, name)) == kinds(getattr(protocol, name)), name
