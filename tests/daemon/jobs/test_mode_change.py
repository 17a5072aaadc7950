"""A loaded job changes its execution mode in the same worker."""

import asyncio

import numpy as np
import pytest

from greedw_p2p.cluster.node.effects import LoadJob
from greedw_p2p.cluster.node.events import JobLoaded
from greedw_p2p.description.mode import LocalSgd, OpenChoice, Reduction
from greedw_p2p.ids import NO_STATE, EntryId, StateDigest
from tests.daemon.snapshots import flat_state, snapshot_of

from .conftest import HOLDER, FakeNode, loaded_job, run


@pytest.mark.slow
def test_worker_keeps_fetched_parameters_in_every_mode_and_trains_like_a_new_one(spec):
    local, int8 = spec.with_mode(local=LocalSgd(1)), spec.with_mode(reduction=Reduction.INT8)
    values = np.random.default_rng(0).normal(0, 0.01, local.state_bytes // 4)
    parameters = flat_state(local, snapshot_of(local, values.astype(np.float32).tobytes()))

    def state_in(mode):
        return bytes(parameters).ljust(mode.state_bytes, b"\0")

    async def test():
        async with loaded_job(local, state_in(local)) as job:
            expected = await job.round(EntryId(bytes(16)))
        async with loaded_job(spec, state_in(spec)) as job:
            pid = job.pid
            for mode in (int8, local, spec, local):
                job.jobs.load(LoadJob(mode, NO_STATE, HOLDER))
                loaded = await job.node.next(JobLoaded)
                assert (loaded.spec, job.pid) == (mode, pid)
                assert loaded.state == snapshot_of(mode, state_in(mode)).state
            job.spec = local
            assert await job.round(EntryId(bytes(16))) == expected

    run(test())


def test_late_member_loads_without_the_listed_state_and_reports_only_a_settled_mode(spec):
    listed, local = spec.with_mode(choice=OpenChoice()), spec.with_mode(local=LocalSgd(1))

    async def test():
        node = FakeNode()
        try:
            node.jobs.load(LoadJob(listed, StateDigest(b"gone" * 4), HOLDER))
            assert (await node.next(JobLoaded)).state == NO_STATE
            node.jobs.load(LoadJob(local, NO_STATE, HOLDER))
            await asyncio.sleep(0)
            node.jobs.load(LoadJob(listed, NO_STATE, HOLDER))
            loaded = await node.next(JobLoaded)
            assert (loaded.spec, loaded.state, node.jobs._load_tasks) == (listed, NO_STATE, {})
        finally:
            await node.jobs.close()

    run(test())
