"""A node learns the jobs and runs that it has missed from a peer's history."""

import asyncio

import pytest
from msgspec.structs import replace

from greedw_cli.models.checkpoint_choice import outdated_reasons, unfinished_warnings
from greedw_daemon.cluster.state_dir import StateDir
from greedw_daemon.history.job_history import JobHistoryStore, stored_status_entries
from greedw_p2p.cluster.log.history import JOB_HISTORY_MAX, RunState
from greedw_p2p.description.progress import JobPhase
from greedw_p2p.record import pack, unpack
from greedw_p2p.wire.messages import HistoryUpdate
from tests.support.daemon.history_records import RUN, record
from tests.support.statuses import job_with


def learn(path, own, others, runs=()):
    """Let a node with some records ask a peer, and return the history that it has stored."""

    async def exchange(node, peer):
        node.update(own)
        peer.update(others)
        for history, run in zip((node, peer), runs, strict=False):
            history.merge(HistoryUpdate((run,)))
        if (reply := peer.reply_to(node.request())) is not None:
            node.merge(unpack(pack(reply), HistoryUpdate))
        node.update(own[-2:])  # a suspended node's ledger still has the old records
        assert peer.reply_to(node.request()) is None
        await asyncio.gather(node.close(), peer.close())

    with StateDir.open(path / "node") as one, StateDir.open(path / "peer") as other:
        asyncio.run(exchange(JobHistoryStore(one), JobHistoryStore(other)))
        return JobHistoryStore(one)


def test_missed_jobs_take_their_places_and_replace_an_outdated_record(tmp_path):
    learn(tmp_path, [record("a", phase=JobPhase.RUNNING), record("d")], map(record, "abcde"))
    entries = stored_status_entries(tmp_path / "node")
    assert [(job.id, job.state) for job in entries] == [(job, "stopped") for job in "abcde"]


def test_full_history_does_not_take_back_discarded_jobs(tmp_path):
    records = [record(f"job-{n}", rounds=()) for n in range(JOB_HISTORY_MAX + 5)]
    assert learn(tmp_path, records[5:], records[:-5]).states() == [r.state for r in records[5:]]


@pytest.mark.parametrize(("version", "state"), [(1, "running"), (3, "finished")])
def test_newest_version_of_a_run_wins(tmp_path, version, state):
    other = replace(RUN, state=RunState.FINISHED, version=version)
    assert learn(tmp_path, [], [], (RUN, other)).runs["a"].state == state


def test_stored_command_of_an_earlier_release_loses_its_credential(tmp_path):
    earlier = replace(RUN, command="train.py --hub_token private-value --rate 1")
    stored = learn(tmp_path, [], [], (earlier,)).runs["a"]
    assert stored.command == "train.py --hub_token ******** --rate 1"


@pytest.mark.parametrize(
    ("jobs", "find", "expected"),
    [
        ([], unfinished_warnings, "has not seen the end of a"),
        ([("a", "interrupted", 9)], unfinished_warnings, "has not seen the end of a"),
        ([("a", "interrupted", 9)], outdated_reasons, None),
        ([("a", "running", 9)], unfinished_warnings, "from round 4, but a is running at round 9"),
        ([("a", "running", 9)], outdated_reasons, None),
        ([("a", "finished", 100)], outdated_reasons, "round 4, but a is finished at round 100"),
        ([("a", "stopped", 4), ("b", "finished", 9)], outdated_reasons, None),
    ],
)
def test_export_tells_of_weights_that_may_be_old(jobs, find, expected):
    entries = [{"id": j, "state": state, "round": n, "kind": "program"} for j, state, n in jobs]
    saved = record("a", phase=JobPhase.RUNNING).state
    found = find(saved, [job_with(**entry) for entry in entries])
    assert [expected in text for text in found] == [True] * bool(expected)
