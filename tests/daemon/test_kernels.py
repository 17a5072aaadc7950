"""Progress reports of greedwd while its first start compiles the kernels."""

import json
import os
import subprocess
import sys
import time
from pathlib import Path

import numpy as np
import pytest

from greedw_daemon.process.kernels import CACHE_DIRECTORY, KERNEL_COUNT, planner_loops_if_ready

LOAD = """
import asyncio, json, sys, threading
from pathlib import Path
from greedw_daemon.system import log_setup
from greedw_daemon.process.kernels import Kernels

log_setup.configure(node="a", log_format="text", level="info")
kernels = Kernels(Path(sys.argv[1]))
loading, responses = threading.Thread(target=kernels.load), []
loading.start()
while True:
    is_finished = not loading.is_alive()
    answer = asyncio.run(kernels.handle_starting({}))
    if answer not in responses:
        responses.append(answer)
    if is_finished:
        break
    loading.join(0.01)
print(json.dumps(responses))
"""


def load(tmp_path: Path) -> tuple[list[dict[str, object]], str]:
    """Load the kernels with only the state directory writable; return responses and log."""
    nowhere = tmp_path / "file" / "kernels"
    done = subprocess.run(
        [sys.executable, "-P", "-c", LOAD, str(tmp_path)],
        env=os.environ | {"NUMBA_CACHE_DIR": str(nowhere)},
        capture_output=True, text=True, check=True, timeout=280,
    )  # fmt: skip
    return json.loads(done.stdout), done.stderr


@pytest.mark.slow
@pytest.mark.boundary
def test_importing_the_daemon_does_not_import_numba() -> None:
    program = "import sys, greedw_daemon.__main__; sys.exit('numba' in sys.modules)"
    assert subprocess.run([sys.executable, "-P", "-c", program], check=False).returncode == 0


def test_planner_loops_become_available_without_a_blocking_call() -> None:
    deadline_s = time.monotonic() + 120
    while (loops := planner_loops_if_ready()) is None:
        assert time.monotonic() < deadline_s
        time.sleep(0.02)
    assert loops.top_down(np.array([1, 1, 0])) == [1, 0, 2]


@pytest.mark.slow
def test_first_start_reports_compilation_progress_and_the_next_uses_the_cache(
    tmp_path: Path,
) -> None:
    (tmp_path / "file").touch()
    responses, log = load(tmp_path)
    assert [answer["compiling"] for answer in responses] == [0, *range(1, KERNEL_COUNT + 1), 0]
    what = "greedwd is compiling its kernels, the first time only"
    assert responses[1]["text"] == what
    assert (responses[0]["text"], responses[-1]["text"]) == ("greedwd is starting", "")
    first, last = log.splitlines()
    assert 'event="compiling kernels"' in first
    assert 'event="kernels compiled"' in last
    assert len(list((tmp_path / CACHE_DIRECTORY).iterdir())) == KERNEL_COUNT

    responses, log = load(tmp_path)
    assert [answer["text"] for answer in responses] == ["greedwd is starting", ""]
    assert log == ""
