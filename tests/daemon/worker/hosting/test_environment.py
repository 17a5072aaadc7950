"""Program workers in another Python environment, which must contain the same greedw."""

import shutil
import sys
import venv
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING

import psutil
import pytest
import uvloop

import greedw_daemon
import greedw_p2p
from greedw_daemon.upgrading.installation import installation_of_process
from greedw_daemon.worker.hosting.host import Worker
from greedw_daemon.worker.hosting.job_memory import JobMemory
from greedw_daemon.worker.resources import WorkerResources
from greedw_p2p.errors import DataSetError
from tests.daemon.worker.conftest import JOB

if TYPE_CHECKING:
    from tests.daemon.worker.conftest import Recorder

LIBRARIES = [Path(directory) for directory in sys.path if directory.endswith("-packages")]
"""Directories of this environment that contain greedw's dependencies."""

PACKAGES = [Path(package.__file__ or "").parent for package in (greedw_p2p, greedw_daemon)]

MakePython = Callable[..., Path]


@pytest.fixture
def make_python(tmp_path: Path) -> MakePython:
    """Return a factory for interpreters of virtual environments that import given directories."""

    def make(*directories: Path) -> Path:
        venv.create(tmp_path / "env", symlinks=True)
        (packages,) = (tmp_path / "env").glob("lib/python*/site-packages")
        (packages / "found.pth").write_text("\n".join(map(str, directories)))
        return tmp_path / "env" / "bin" / "python"

    return make


def start_in(python: Path, recorder: "Recorder") -> str:
    """Start and stop a worker with ``python``. Return the interpreter on its command line."""
    found: list[str] = []

    async def main() -> None:
        memory = JobMemory()
        try:
            worker = await Worker.start(
                JOB, recorder, memory, 1, WorkerResources(python=str(python))
            )
            found.extend(psutil.Process(worker.pid).cmdline()[:1])
            await worker.stop()
        finally:
            memory.close()

    uvloop.run(main())
    return found[0]


@pytest.mark.slow
def test_worker_runs_in_another_environment_with_same_greedw(
    make_python: MakePython, recorder: "Recorder"
) -> None:
    python = make_python(*(package.parent for package in PACKAGES), *LIBRARIES)
    assert start_in(python, recorder) == str(python)


def test_environment_without_greedw_is_rejected_with_install_command(
    make_python: MakePython, recorder: "Recorder", tmp_path: Path
) -> None:
    needed = tmp_path / "needed"
    needed.mkdir()
    for found in (path for directory in LIBRARIES for path in directory.iterdir()):
        place = needed / found.name  # the first directory with this name wins
        if not found.name.startswith(("greedw", "__")) and not place.exists():
            place.symlink_to(found)
    python = make_python(needed)
    with pytest.raises(DataSetError, match="No module named 'greedw_daemon'") as caught:
        start_in(python, recorder)
    assert f": pip --python {python} install " in caught.value.hint


@pytest.mark.slow
def test_environment_with_different_greedw_is_rejected_with_both_versions(
    make_python: MakePython, recorder: "Recorder", tmp_path: Path
) -> None:
    for package in PACKAGES:
        shutil.copytree(package, tmp_path / "other" / package.name)
    with (tmp_path / "other" / "greedw_p2p" / "ids.py").open("a") as file:
        file.write("# changed\n")
    python = make_python(tmp_path / "other", *LIBRARIES)
    with pytest.raises(DataSetError, match="and this daemon runs") as caught:
        start_in(python, recorder)
    assert installation_of_process().running in str(caught.value)
    assert caught.value.hint


def test_missing_interpreter_is_rejected_by_name(recorder: "Recorder", tmp_path: Path) -> None:
    missing = tmp_path / "python"
    with pytest.raises(
        DataSetError, match=f"{missing}, the interpreter .* cannot be run: No such file"
    ):
        start_in(missing, recorder)
