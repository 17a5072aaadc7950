"""What greedwd tells of its kernels, while a first start compiles them."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from greedw_daemon.process.kernels import CACHE_DIRECTORY, KERNEL_COUNT

LOAD = """
import asyncio, json, sys, threading
from pathlib import Path
from greedw_daemon.system import log_setup
from greedw_daemon.process.kernels import Kernels

log_setup.configure(node="a", log_format="text", level="info")
kernels = Kernels(Path(sys.argv[1]))
loading, told = threading.Thread(target=kernels.load), []
loading.start()
while True:
    is_over = not loading.is_alive()
    answer = asyncio.run(kernels.answer({}))
    if answer not in told:
        told.append(answer)
    if is_over:
        break
    loading.join(0.01)
print(json.dumps(told))
"""


def load(tmp_path: Path) -> tuple[list[dict[str, object]], str]:
    """Load them where nothing but the state directory can be written; return answers and log."""
    nowhere = tmp_path / "file" / "kernels"
    done = subprocess.run(
        [sys.executable, "-P", "-c", LOAD, str(tmp_path)],
        env=os.environ | {"NUMBA_CACHE_DIR": str(nowhere)},
        capture_output=True, text=True, check=True, timeout=280,
    )  # fmt: skip
    return json.loads(done.stdout), done.stderr


def test_program_brings_no_compiler_before_it_loads_its_kernels() -> None:
    program = "import sys, greedw_daemon.__main__; sys.exit('numba' in sys.modules)"
    assert subprocess.run([sys.executable, "-P", "-c", program], check=False).returncode == 0


@pytest.mark.slow
def test_first_start_tells_how_many_kernels_are_compiled_and_the_next_one_finds_them(
    tmp_path: Path,
) -> None:
    (tmp_path / "file").touch()
    told, log = load(tmp_path)
    assert [answer["compiling"] for answer in told] == [0, *range(1, KERNEL_COUNT + 1), 0]
    what = "greedwd is compiling its kernels, the first time only"
    assert told[1]["text"] == f"{what}: 1 of {KERNEL_COUNT}"
    assert (told[0]["text"], told[-1]["text"]) == ("greedwd is starting", "")
    first, last = log.splitlines()
    assert 'event="compiling kernels"' in first
    assert 'event="kernels compiled"' in last
    assert len(list((tmp_path / CACHE_DIRECTORY).iterdir())) == KERNEL_COUNT

    told, log = load(tmp_path)
    assert [answer["text"] for answer in told] == ["greedwd is starting", ""]
    assert log == ""
