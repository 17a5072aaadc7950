"""The benchmark that places ranks without an earlier run."""

import asyncio
import subprocess
import sys
from pathlib import Path

import pytest

from greedw_daemon.ranks.hosting.process import PreparedProgram, run_benchmark
from greedw_daemon.worker.resources import WorkerResources
from greedw_p2p.errors import DaemonError
from tests.ranks.comparison import WAIT_S

ON_DEVICE = """
import strict_device
from greedw_daemon.ranks.probes import benchmark
benchmark._GPU_SIZE = 64
print(*benchmark.measure("auto"), strict_device.COPIES.to_host)
"""


@pytest.mark.slow
@pytest.mark.device
def test_a_gpu_is_timed_until_its_result_and_states_its_own_memory():
    pytest.importorskip("torch")
    support = Path(__file__).parents[1] / "support"
    command = sys.executable, "-c", ON_DEVICE

    output = subprocess.check_output(command, cwd=support, text=True, timeout=WAIT_S)

    time_us, memory_bytes, results = map(int, output.split())
    assert time_us > 0
    assert results >= 2
    assert memory_bytes == pytest.approx(2**34, rel=0.05)


def test_a_failed_benchmark_gives_its_last_line(tmp_path):
    (python := tmp_path / "python").write_text("#!/bin/sh\necho 1 2; echo no driver >&2; exit 1")
    python.chmod(0o700)
    program = PreparedProgram(tmp_path, WorkerResources(python=str(python), device="cpu"), {})

    with pytest.raises(DaemonError, match=r"^no driver$"):
        asyncio.run(run_benchmark(program, 1))
