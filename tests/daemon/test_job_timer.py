"""The machine with which a script's job is compared."""

from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from greedw_daemon.history.job_timer import JobTimer
from greedw_p2p.description.spec import JobSpec
from greedw_p2p.plan.view import Speed
from tests.support.node.solo_training import SECOND_US, training

MS = 1_000_000


@pytest.mark.parametrize(
    ("other_us", "is_script", "best"),
    [(58_000, True, "origin"), (40_000, True, "other"), (58_000, False, "other")],
)
def test_scripts_machine_is_the_best_unless_another_has_clearly_faster_shares(
    monkeypatch, other_us, is_script, best
):
    cluster = training(60_000, other_us, samples=16 * 10, epochs=1, alone=False)
    ledger = cluster.hosts[0].node.ledger
    entries = {}

    def has_trained():
        entries[ledger.index] = ledger.entry, ledger.view
        return ledger.job is not None and ledger.job.next_round == 5

    cluster.run_until(has_trained, within_us=30 * SECOND_US)
    origin, other = (host.node_id for host in cluster.hosts)
    speeds = (
        Speed(origin, 1, 0, 0, 0, cpu_unit_ns=60 * MS, is_origin=True),
        Speed(other, 1, 0, 0, 0, cpu_unit_ns=40 * MS),  # too low after a short share
    )
    if is_script:
        monkeypatch.setattr(JobSpec, "script", SimpleNamespace(keeps=lambda _: False))
    timer = JobTimer({origin: "origin", other: "other"}.get, lambda _: None)
    for entry, view in entries.values():
        timer.on_commit(entry, replace(view, speeds=speeds), 0)

    assert timer.newest(ledger.job.spec.id, 0)[1].best == best
