"""The record that follows from a run's events."""

from functools import reduce
from typing import get_args

import pytest
from msgspec.structs import asdict, replace

from greedw_daemon.runs import directory as directories
from greedw_daemon.runs import run_events as ev
from greedw_daemon.runs.directory import RunDirectory
from greedw_daemon.runs.record import Hosting, RunRecord
from greedw_p2p.cluster.log.history import OwnSteps, RankStatus
from greedw_p2p.errors import StateDirError
from greedw_p2p.limits import TEXT_CHARS_MAX
from greedw_p2p.record import pack, unpack

NEW = RunRecord(b"/project", (b"train.py",), 0, name="run")
USED = replace(
    NEW,
    job="old",
    own_job="old",
    own_points=((2, b"2"), (4, b"4")),
    own_steps=OwnSteps(5, 90),
    resume_step=4,
    resume_path=b"4",
    recipe_summary=b"old",
    program="00",
    request=b"old",
    waits_for="input",
    lost_after=50,
    exit_code=1,
    has_failed=True,
)
CONTENTS = ev.JobContents(b"new", "ff")
RANKS = RankStatus()

DESCRIBED = {"recipe_summary": b"new", "program": "ff"}
ALONE = {"own_job": "", "own_points": ()}
FOLLOWING = {"job": "new", "own_job": None, "own_points": (), "own_steps": None}
AT_START = {"resume_step": 0, "resume_path": b""}
AT_8 = {"resume_step": 8, "resume_path": b"8"}
OWN_8 = AT_8 | {"own_steps": OwnSteps(8, 90)}
RENEWED = {
    "search_paths": {b"PATH": b"/bin"},
    "hosting": Hosting("laptop", "train.py", ("desk", "shed"), (), ()),
}
LAUNCHED = {"interpreter": b"python", "exit_code": None, "has_failed": False, "waits_for": ""}

CHANGES = [
    (ev.ScriptLaunched("old", b"python"), LAUNCHED),
    (ev.ScriptLaunched("new", b"python"), LAUNCHED | {"job": "new", "lost_after": None}),
    (ev.TrainingCalled(7, b"main.py"), {"seed": 7, "entry": b"main.py"}),
    (ev.LaterTrainingBegan(), AT_START | {"has_trained_again": True, "own_points": ()}),
    (ev.VariablesRead({b"A": b"1"}, ("B",)), {"environment": {b"A": b"1"}, "credentials": ("B",)}),
    (ev.WaitReported("x" * 2 * TEXT_CHARS_MAX), {"waits_for": "x" * TEXT_CHARS_MAX}),
    (ev.RanksReported(RANKS), {"rank_status": RANKS}),
    (ev.ScriptExited(3, has_failed=False), {"exit_code": 3, "has_failed": False}),
    (ev.ScriptStopped("new", 6), {"job": "new", "lost_after": 6}),
    (ev.ResultsNumbered(91, 90), {"results_end": 182}),
    (ev.SubmissionSent(b"new", CONTENTS), DESCRIBED | {"request": b"new"}),
    (ev.SubmissionSent(b"new", None), {"request": b"new"}),
    (ev.SubmissionRejected(b""), {"request": b""}),
    (ev.SubmissionAccepted("new"), {"job": "new", "waits_for": ""}),
    (ev.SubmissionFollowed("new", CONTENTS, True), DESCRIBED | {"job": "new", "own_steps": None}),
    (
        ev.SubmissionFollowed("new", CONTENTS, False),
        DESCRIBED | {"job": "new", "own_steps": None, "own_job": None},
    ),
    (ev.SubmissionWithdrawn(), ALONE | {"request": b""}),
    (ev.BeganWithoutJob(b"new"), {"job": "run", "own_job": "", "recipe_summary": b"new"}),
    (
        ev.FirstJobOffered("run", b"new", 3),
        {"job": "run", "own_job": "run", "recipe_summary": b"new", "own_points": ((3, b""),)},
    ),
    (ev.ProgramUploaded("old", "ff"), {"program": "ff"}),
    (ev.ProgramUploaded("new", "ff"), {}),
    (ev.SummaryRevised(b"new"), {"recipe_summary": b"new"}),
    (ev.OwnStepsBegan(OwnSteps(0, 9)), {"own_steps": OwnSteps(0, 9), "waits_for": ""}),
    (ev.OwnStepsCounted(OwnSteps(6, 90)), {"own_steps": OwnSteps(6, 90)}),
    (ev.OwnStateSaved(8, b"8"), ALONE | OWN_8),
    (ev.PendingStateSaved(8, b"8", "old", ev.JobContents(b"old", ""), False), OWN_8),
    (
        ev.PendingStateSaved(8, b"8", "old", CONTENTS, True),
        OWN_8 | DESCRIBED | {"own_points": ((4, b"4"), (8, b"8"))},
    ),
    (
        ev.PendingStateSaved(8, b"8", "new", CONTENTS, True),
        OWN_8 | DESCRIBED | {"job": "new", "own_job": "new", "own_points": ((8, b"8"),)},
    ),
    (ev.HandedOver("new", CONTENTS), FOLLOWING | DESCRIBED | {"request": b""}),
    (ev.HandedOver("new", None), FOLLOWING | {"request": b""}),
    (ev.ResumePointReached(8, b"8", 42), AT_8),
    (ev.ResumePointReached(8, b"8", 43), AT_8 | {"lost_after": None}),
    (
        ev.FurtherJobBecameResumable(8, b"8", CONTENTS),
        AT_8 | DESCRIBED | {"own_job": None, "own_points": ()},
    ),
    (ev.ResumePointDiscarded(), AT_START),
    (ev.ResultsLost("new", 91), {"job": "new", "lost_after": 95}),
    (ev.LostResultsSuperseded(), {"lost_after": None}),
    (ev.HostingRenewed(replace(NEW, **RENEWED)), RENEWED),
    (ev.RestartedAlone(), ALONE),
    (ev.MembersContinued("new", 8, b"8"), FOLLOWING | AT_8),
    (ev.MembersContinued("new", 8, b""), FOLLOWING | AT_START),
]


def test_every_event_has_a_case():
    assert {type(event) for event, _ in CHANGES} == set(get_args(ev.RunEvent))


@pytest.mark.parametrize(
    ("event", "changes"), CHANGES, ids=[type(one).__name__ for one, _ in CHANGES]
)
def test_event_changes_only_its_fields_and_only_once(event, changes):
    record = ev.record_after(USED, event)

    assert asdict(record) == asdict(USED) | changes
    assert ev.record_after(record, event) == record
    assert unpack(pack(record), RunRecord) == record


@pytest.mark.parametrize("event", [ev.ScriptLaunched("new", b""), ev.ScriptStopped("new", None)])
def test_run_without_a_name_keeps_its_id_with_another_job(event):
    assert ev.record_after(replace(USED, name=""), event).id == "old"


def test_restart_after_a_hand_over_follows_the_job_from_the_last_own_state():
    events = (
        ev.BeganWithoutJob(b"first"),
        ev.OwnStepsBegan(OwnSteps(0, 90)),
        ev.PendingStateSaved(8, b"8", "new", CONTENTS, is_published=True),
        ev.HandedOver("new", CONTENTS),
        ev.ProgramUploaded("withdrawn", "00"),
    )
    assert reduce(ev.record_after, events, NEW) == replace(NEW, job="new", **AT_8, **DESCRIBED)


def test_only_staged_events_outlast_a_full_disk(tmp_path, monkeypatch):
    def fail(*_):
        raise StateDirError("the disk is full")

    directory = RunDirectory.create(tmp_path, NEW)
    with monkeypatch.context() as patch:
        patch.setattr(directories, "write_file", fail)
        directory.stage(ev.TrainingCalled(1, b""))
        directory.record_when_possible(ev.TrainingCalled(2, b""))
        with pytest.raises(StateDirError):
            directory.record(ev.SubmissionAccepted("job"))
    assert directory.read() == replace(NEW, seed=2)
    assert RunDirectory(directory.path).read() == NEW

    directory.record(ev.WaitReported("input"))
    assert RunDirectory(directory.path).read() == replace(NEW, seed=2, waits_for="input")
