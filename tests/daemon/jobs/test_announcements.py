"""Loading a job that another member has announced."""

import asyncio
from contextlib import asynccontextmanager

import psutil
import pytest

from greedw_daemon.jobs.announcements import LIFETIME_US, RENEWAL_US
from greedw_daemon.jobs.job_request import JobRequest
from greedw_p2p.cluster.node.effects import LoadJob
from greedw_p2p.cluster.node.events import JobLoaded
from greedw_p2p.errors import DaemonError
from greedw_p2p.ids import NO_STATE, JobId
from greedw_p2p.wire.messages import JobExpected, ScriptImports

from .conftest import HOLDER, FakeNode, JobHarness, run


async def until(condition):
    while not condition():  # noqa: ASYNC110 - the node receives no event for this
        await asyncio.sleep(0.005)


@asynccontextmanager
async def announced(spec):
    node = FakeNode()
    try:
        node.jobs.on_announcement(JobExpected(spec.id, spec.kind), HOLDER)
        active_job = node.jobs._announced._loader.job
        await until(lambda: active_job.worker.process)
        worker = active_job.worker.process
        yield node, worker
    finally:
        await node.jobs.close()
    assert worker.has_ended


@pytest.mark.parametrize("dies", [False, True])
def test_job_uses_the_announced_worker_or_a_new_one_if_it_died(spec, dies):
    async def test():
        async with announced(spec) as (node, worker):
            if dies:
                psutil.Process(worker.pid).kill()
                await until(lambda: worker.has_ended)
            assert not node.events
            node.jobs.load(LoadJob(spec, NO_STATE, HOLDER))
            await node.next(JobLoaded)
            assert (JobHarness(node, spec).pid != worker.pid) == dies

    run(test())


@pytest.mark.parametrize("why", ["withdrawn", "expired", "replaced", "daemon stops"])
def test_announced_worker_exits_if_its_job_is_not_loaded(spec, why):
    async def test():
        async with announced(spec) as (node, worker):
            match why:
                case "withdrawn":
                    node.jobs.on_announcement(JobExpected(spec.id, ""), HOLDER)
                case "expired":
                    node.jobs.tick(LIFETIME_US)
                case "replaced":
                    node.jobs.on_announcement(
                        JobExpected(JobId("other-1"), "an unknown kind"), HOLDER
                    )
                case _:
                    await node.jobs.close()
            await until(lambda: not psutil.pid_exists(worker.pid))
            assert not node.events

    run(test())


def test_announcement_is_withdrawn_if_the_job_cannot_be_prepared(tmp_path):
    async def test():
        node = FakeNode()
        with pytest.raises(DaemonError):
            await node.jobs.prepare(JobRequest(kind="mnist-2nn", data_dir=str(tmp_path)))
        announcement, withdrawal = node.announced
        assert (announcement.kind, withdrawal) == ("mnist-2nn", JobExpected(announcement.job, ""))

    run(test())


@pytest.mark.parametrize("is_pending", [False, True])
def test_announcement_of_a_script_is_withdrawn_once_its_run_has_ended(is_pending):
    async def test():
        node, script, running = FakeNode(), JobId("script-1"), [True]
        imports = ScriptImports(("torch",), ())
        node.jobs.announce_script(script, imports, (), lambda: bool(running), is_local=False)
        if is_pending:
            assert node.jobs.end_announcement(script) == node.announced[0]
            assert node.jobs.end_announcement(script) is None
        node.jobs.tick(RENEWAL_US)
        assert node.announced == (1 if is_pending else 2) * [node.announced[0]]
        node.announced.clear()

        running.clear()
        node.jobs.tick(0)
        node.jobs.tick(RENEWAL_US)

        assert node.announced == [JobExpected(script, "")]
        await node.jobs.close()

    run(test())
