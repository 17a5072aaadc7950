"""A job that release 0.4.0 started with overlapped steps or in a fallback uses all members."""

import pytest
from msgspec.structs import replace

from greedw_p2p.description.mode import LocalSgd
from greedw_p2p.description.progress import JobState, LocalSgdProgress
from greedw_p2p.plan.fold import next_view
from greedw_p2p.plan.planner import make_plan
from greedw_p2p.plan.view import RoundReport, ViewDelta, Workload
from greedw_p2p.record import pack, unpack
from greedw_p2p.reduction.parts import NoiseSums
from greedw_p2p.testing.cluster import SimCluster
from tests.support.node.clusters import audit_of
from tests.support.plan.mode_choice import cluster_of

FALLEN_BACK = LocalSgdProgress(NoiseSums(9, 900), NoiseSums(1, 100), 96, 300, is_fallen_back=True)


def test_stored_progress_keeps_its_bytes() -> None:
    stored = bytes.fromhex("959209cd038492016460cd012cc3")
    assert (unpack(stored, LocalSgdProgress), pack(FALLEN_BACK)) == (FALLEN_BACK, stored)


@pytest.mark.slow
def test_job_in_a_fallback_finishes_on_all_members(monkeypatch: pytest.MonkeyPatch) -> None:
    started = JobState.started
    monkeypatch.setattr(
        JobState, "started", lambda *args: replace(started(*args), local_progress=FALLEN_BACK)
    )
    cluster = SimCluster.formed(3, seed=5)
    local = LocalSgd(1, members=3, overlap_steps=4, fallback_noise=500)
    cluster.submit(0, samples=20 * 96, epochs=1, batch=96, micro_batch_size=4, local=local)
    ledger = cluster.hosts[0].node.ledger
    assert ledger is not None
    cluster.run_until(
        lambda: sum(c.units > 0 for c in ledger.entry.contributions) == 3, within_us=10**7
    )
    assert ledger.job is not None
    assert ledger.job.local_progress == FALLEN_BACK
    cluster.run_until(lambda: cluster.job_state(0) == "finished", within_us=10**8)
    assert audit_of(cluster).complete


def test_stored_view_of_a_fallback_keeps_its_speeds_and_shares_the_round() -> None:
    (view, config), workload = cluster_of([100] * 3), Workload(1_000)
    reports = tuple(RoundReport(node, 32, 100_000, 0, 0, 0, 0) for node in view.members)
    view = next_view(view, config, ViewDelta(reports=reports), workload)
    stored = replace(
        view, workload=replace(workload, is_fallen_back=True), next_share_speeds=view.speeds
    )
    assert [span.units for span in make_plan(stored, view.members, 96, 1_000).spans] == [32] * 3
    after = next_view(stored, config, ViewDelta(), workload)
    assert after == next_view(view, config, ViewDelta(), workload)
    assert after.speeds == view.speeds != ()
