"""An origin remembers its failures, and the sweeps that have them."""

import os

import pytest

from greedw_daemon.whole_runs.directories import SentFiles, sent_record_path
from greedw_daemon.whole_runs.origin import run_history
from greedw_daemon.whole_runs.origin.delivery_records import MissingResults, write_missing
from greedw_p2p.cluster.whole_runs.records import (
    AttemptId,
    AttemptOutcome,
    Ending,
    RunOrder,
    StoredBytes,
    Submission,
)
from greedw_p2p.cluster.whole_runs.sent_run import HostChoice, SentPhase, SentRun
from greedw_p2p.limits import SWEEP_S

OLDEST_S = 1000
OUTCOMES = {
    "+": AttemptOutcome(Ending.EXITED, "", 0),
    "c": AttemptOutcome(Ending.EXITED, "", 0),
    "f": AttemptOutcome(Ending.EXITED, "", 1),
    "s": AttemptOutcome(Ending.STOPPED),
    "o": None,
}


@pytest.mark.parametrize(
    ("sweeps", "remembered"),
    [
        ("+++ + o", "+ + o"),
        ("f+++++o", "f+++++o"),
        ("f++++o +++ + o", "f++++o + + o"),
        ("f+s+c+ ++ o", "fsc ++ o"),
        ("FSC ++ o", "++ o"),
        ("FSC+++o", "FSC+++o"),
    ],
)
def test_only_old_runs_outside_the_current_sweeps_are_forgotten(
    tmp_path, monkeypatch, sweeps, remembered
):
    """A run has finished, has a conflict, has failed, is stopped or is open. Capitals are old."""
    monkeypatch.setattr(run_history, "ENDED_RUNS_KEPT", 2)
    runs = []
    for position, sign in enumerate(sweeps):
        if sign == " ":
            continue
        submission = Submission(StoredBytes(), StoredBytes(), "", "laptop", position * SWEEP_S)
        order = RunOrder(AttemptId("a" * 32, f"run-{position}", 1), submission)
        outcome = OUTCOMES[sign.lower()]
        phase = SentPhase.QUEUED if outcome is None else SentPhase.ENDED
        runs.append(run := SentRun(order, position, HostChoice(), phase=phase, outcome=outcome))
        (files := SentFiles.of(tmp_path, run)).path.mkdir(parents=True)
        write_missing(files, MissingResults(error="conflict" * (sign in "cC")))
        (record := sent_record_path(tmp_path, run.id)).touch()
        os.utime(record, (OLDEST_S - sign.isupper(),) * 2)
    forgotten = run_history.forgotten_runs(tmp_path, runs, OLDEST_S)
    kept = (sign for position, sign in enumerate(sweeps) if f"run-{position}" not in forgotten)
    assert "".join(kept).strip() == remembered
