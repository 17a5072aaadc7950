"""A worker that is started for a job which another member is about to submit."""

import asyncio
from contextlib import asynccontextmanager

import psutil
import pytest

from greedw_daemon.jobs.job_request import JobRequest
from greedw_daemon.jobs.prestart import LIFETIME_US
from greedw_p2p.errors import DaemonError
from greedw_p2p.ids import NO_STATE, JobId
from greedw_p2p.node.effects import LoadJob
from greedw_p2p.node.events import JobLoaded
from greedw_p2p.wire.messages import JobExpected

from .conftest import HOLDER, Around, Life, run


async def until(condition):
    while not condition():  # noqa: ASYNC110 - the node is told nothing of all this
        await asyncio.sleep(0.005)


@asynccontextmanager
async def expecting(spec):
    around = Around()
    try:
        around.jobs.prestart(JobExpected(spec.id, spec.kind))
        hosted = around.jobs._prestarted._job
        await until(lambda: hosted._worker)
        worker = hosted._worker
        yield around, worker
    finally:
        await around.jobs.close()
    assert worker.has_ended


@pytest.mark.parametrize("dies", [False, True])
def test_job_gets_the_worker_that_waits_for_it_or_a_new_one(spec, dies):
    async def test():
        async with expecting(spec) as (around, worker):
            if dies:
                psutil.Process(worker.pid).kill()
                await until(lambda: worker.has_ended)
            assert not around.events
            around.jobs.load(LoadJob(spec, NO_STATE, HOLDER))
            await around.next(JobLoaded)
            assert (Life(around, spec).pid != worker.pid) == dies

    run(test())


@pytest.mark.parametrize("why", ["taken back", "never comes", "another one", "daemon ends"])
def test_worker_ends_if_its_job_does_not_come(spec, why):
    async def test():
        async with expecting(spec) as (around, worker):
            match why:
                case "taken back":
                    around.jobs.prestart(JobExpected(spec.id, ""))
                case "never comes":
                    around.jobs.tick(LIFETIME_US)
                case "another one":
                    around.jobs.prestart(JobExpected(JobId("other-1"), "of a later greedw"))
                case _:
                    await around.jobs.close()
            await until(lambda: not psutil.pid_exists(worker.pid))
            assert not around.events

    run(test())


def test_job_that_cannot_be_prepared_is_taken_back(tmp_path):
    async def test():
        around = Around()
        with pytest.raises(DaemonError):
            await around.jobs.prepare(JobRequest("mnist-2nn", str(tmp_path)))
        told, taken_back = around.announced
        assert (told.kind, taken_back) == ("mnist-2nn", JobExpected(told.job, ""))

    run(test())
