"""Writes log entries to a daemon's metrics file, and reads its lines."""

import asyncio
import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import msgspec

from greedw_daemon.history.metrics_log import MetricsLog
from greedw_p2p.cluster.log.entry import Entry, EntryKind
from greedw_p2p.description.optimizer_settings import ScheduleKind, ScheduleSettings
from greedw_p2p.ids import Incarnation, JobId, MemberId, NodeId
from greedw_p2p.reduction.parts import Contribution, MetricSums
from tests.daemon.checkpoint_victim import checkpoint_at
from tests.support.specs import changed_spec

SCHEDULE = ScheduleSettings(ScheduleKind.STEP, step_rounds=10, step_factor=0.5)


def entry(done: int, kind: EntryKind = EntryKind.ROUND, job: str = "job-1") -> Entry:
    """Return the entry after ``done`` rounds of ten samples, computed by two nodes."""
    found = checkpoint_at(done, job=JobId(job)).entry
    assert found.job is not None
    spec = changed_spec(found.job.spec, schedule=SCHEDULE)
    members = [MemberId(NodeId(digit * 32), Incarnation(1)) for digit in "123"]
    units = zip(members, (6, 4, 0), strict=True)
    return msgspec.structs.replace(
        found,
        kind=kind,
        job=msgspec.structs.replace(found.job, spec=spec, accuracy=0.7),
        outcome=MetricSums(10, 5.0, 7),
        contributions=tuple(Contribution(member, 0, count) for member, count in units),
    )


def write(state_dir: Path, *entries: Entry, wall_s: Callable[[], float] = lambda: 12.5) -> None:
    async def main() -> None:
        log = MetricsLog(state_dir, wall_s=wall_s)
        for one in entries:
            log.on_commit(one)
        async with asyncio.timeout(30):
            await log.flush()

    asyncio.run(main())


def lines(path: Path) -> list[dict[str, Any]]:
    return [json.loads(line) for line in path.read_text().splitlines()]
