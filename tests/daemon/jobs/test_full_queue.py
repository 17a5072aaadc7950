"""A full queue refuses new jobs, but not the script whose reservation is at its head."""

import asyncio
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from greedw_daemon.jobs.job_request import JobRequest
from greedw_daemon.jobs.submissions import JobSubmitter
from greedw_p2p.cluster.log.job_queue import turn_id
from greedw_p2p.errors import Cause, DaemonError
from greedw_p2p.ids import JobId
from greedw_p2p.limits import QUEUE_LENGTH_MAX

RUNS = [JobId(f"train-{number:06x}") for number in range(QUEUE_LENGTH_MAX)]


class PreparationBeganError(Exception):
    pass


def submit(**fields):
    queue = [
        SimpleNamespace(is_reservation=True, spec=SimpleNamespace(id=turn_id(run))) for run in RUNS
    ]
    node = Mock(**{"submission_blocker.return_value": "", "ledger.entry.queue": queue})
    others = dict.fromkeys(["last_checkpoint", "runs", "results", "status"], Mock())
    submitter = JobSubmitter(node, *[Mock()] * 6, AsyncMock(), **others)
    submitter._train = AsyncMock(side_effect=PreparationBeganError)
    request = JobRequest("mnist-2nn", **fields)
    asyncio.run(submitter.train(request, may_queue=True))


def test_script_takes_its_reserved_place():
    with pytest.raises(PreparationBeganError):
        submit(run=RUNS[0])


@pytest.mark.parametrize("fields", [{}, {"run": RUNS[1]}, {"run": RUNS[0], "is_repeated": True}])
def test_any_other_job_is_refused(fields):
    with pytest.raises(DaemonError) as raised:
        submit(**fields)
    assert raised.value.cause is Cause.QUEUE_FULL
