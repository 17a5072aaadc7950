"""One setting controls a job's thread count, and results do not depend on it."""

import json
import os
import subprocess
import sys
from typing import TYPE_CHECKING

import pytest
import uvloop

from greedw_daemon.worker.hosting.process import worker_environment
from greedw_daemon.worker.messages import OpenJob, encode
from greedw_p2p.description.spec import JobSpec

from .conftest import compute

if TYPE_CHECKING:
    from .conftest import StartWorker

POOLS = """
import json, socket, sys
from threadpoolctl import threadpool_info
from greedw_daemon.worker.main import JobRunner
from greedw_daemon.worker.messages import decode_request
from greedw_daemon.worker.process.job_loading import JobLoader
from greedw_daemon.worker.resources import WorkerResources
from greedw_daemon.worker.shared_memory import create_memory
from greedw_p2p.kernels.thread_pool import PROCESS_DEFAULTS

def pools():
    return [pool["num_threads"] for pool in threadpool_info()]

ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
loaded = pools()
loader = JobLoader(int(sys.argv[1]), WorkerResources(), lambda _: None)
JobRunner(create_memory(), theirs, loader).handle(decode_request(sys.stdin.buffer.read()))
print(json.dumps([loaded, pools(), PROCESS_DEFAULTS.thread_pool.threads]))
"""


@pytest.mark.slow
@pytest.mark.parametrize("threads", [1, 2])
def test_kernels_use_configured_threads_and_libraries_are_single_threaded(
    spec: JobSpec, threads: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("OPENBLAS_NUM_THREADS", "3")  # the user's setting for other programs
    process = subprocess.run(
        [sys.executable, "-c", POOLS, str(threads)],
        input=encode(OpenJob(spec, initialise=False)),
        env=worker_environment(1),
        stdout=subprocess.PIPE,
        check=True,
        timeout=60,
    )
    when_loaded, with_a_job, own = json.loads(process.stdout)
    assert when_loaded
    assert {*when_loaded, *with_a_job} == {1}
    assert own == threads


@pytest.mark.slow
def test_gradient_is_bit_identical_with_any_thread_count(
    start_worker: "StartWorker", spec: JobSpec
) -> None:
    gradients: list[bytes] = []

    async def main(threads: int) -> None:
        async with start_worker(threads) as (worker, recorder):
            await worker.prepare(spec, initialise=True)
            compute(worker)
            await recorder.until(lambda: recorder.computed)
            gradients.append(worker.memory.own_sum.tobytes())

    for threads in (1, 2, 5):
        uvloop.run(main(threads))
    assert any(gradients[0])
    assert gradients[1:] == gradients[:1] * 2


@pytest.mark.slow
def test_multithreaded_worker_runs_at_lower_priority(
    start_worker: "StartWorker",
) -> None:
    own = os.getpriority(os.PRIO_PROCESS, 0)

    async def main(threads: int) -> int:
        async with start_worker(threads) as (worker, _):
            return os.getpriority(os.PRIO_PROCESS, worker.pid) - own

    assert uvloop.run(main(1)) == 0
    assert uvloop.run(main(2)) == (5 if own < 15 else 19 - own)
