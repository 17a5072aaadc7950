"""Handling of a provisional result once the cluster commits the final result."""

from pathlib import Path

import pytest
from msgspec.structs import replace

from greedw_daemon.checkpoints.store import NO_LINEAGE, CheckpointStore
from greedw_daemon.events.feed import EventFeed
from greedw_daemon.history.metrics_log import MetricsLog
from greedw_daemon.jobs.provisional_results import ProvisionalResults
from greedw_p2p.description.progress import JobPhase

from .checkpoint_victim import JOB, LAYOUT_HOOKS, checkpoint_at, snapshot_at


def finished_at(index, **options):
    checkpoint = checkpoint_at(index, **options)
    job = checkpoint.entry.job.ended(JobPhase.FINISHED, "")
    return replace(checkpoint, entry=replace(checkpoint.entry, job=job))


@pytest.mark.parametrize(("agreed", "expected_events"), [(9, []), (8, [("result replaced", JOB)])])
def test_user_is_warned_once_if_the_committed_result_differs(
    tmp_path: Path, agreed, expected_events
) -> None:
    store, feed = CheckpointStore(tmp_path, **LAYOUT_HOOKS), EventFeed()
    store.write_provisional(finished_at(9, lineage=NO_LINEAGE), snapshot_at(9))
    results = ProvisionalResults(
        None, store, None, MetricsLog(tmp_path), feed, None, None
    )  # no None argument is used
    for checkpoint in (checkpoint_at(7), finished_at(agreed), finished_at(agreed)):
        results.on_checkpoint_requested(checkpoint)
    assert [(event.event, event.fields["job"]) for event in feed.newest_first()] == expected_events
