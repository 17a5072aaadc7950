"""Workers of programs in another environment of this machine, which must have the same greedw."""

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
from tests.worker.conftest import JOB

if TYPE_CHECKING:
    from tests.worker.conftest import Recorder

LIBRARIES = [Path(folder) for folder in sys.path if folder.endswith("-packages")]
"""Where this environment has what greedw needs."""

PACKAGES = [Path(package.__file__ or "").parent for package in (greedw_p2p, greedw_daemon)]

MakePython = Callable[..., Path]


@pytest.fixture
def make_python(tmp_path: Path) -> MakePython:
    """Make a virtual environment that has the modules in some folders; return its interpreter."""

    def make(*folders: Path) -> Path:
        venv.create(tmp_path / "env", symlinks=True)
        (packages,) = (tmp_path / "env").glob("lib/python*/site-packages")
        (packages / "found.pth").write_text("\n".join(map(str, folders)))
        return tmp_path / "env" / "bin" / "python"

    return make


def start_in(python: Path, recorder: "Recorder") -> str:
    """Start a worker there and end it; return the interpreter that it was started with."""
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


def test_worker_runs_in_another_environment_that_has_the_same_greedw(
    make_python: MakePython, recorder: "Recorder"
) -> None:
    python = make_python(*(package.parent for package in PACKAGES), *LIBRARIES)
    assert start_in(python, recorder) == str(python)


def test_environment_without_greedw_is_refused_with_the_line_that_installs_it(
    make_python: MakePython, recorder: "Recorder", tmp_path: Path
) -> None:
    needed = tmp_path / "needed"
    needed.mkdir()
    for found in (path for folder in LIBRARIES for path in folder.iterdir()):
        place = needed / found.name  # the first folder that has a name counts
        if not found.name.startswith(("greedw", "__")) and not place.exists():
            place.symlink_to(found)
    python = make_python(needed)
    with pytest.raises(DataSetError, match="No module named 'greedw_daemon'") as caught:
        start_in(python, recorder)
    assert f": pip --python {python} install " in caught.value.hint


def test_environment_with_another_greedw_is_refused_and_both_are_named(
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


def test_interpreter_that_is_not_there_is_refused_by_name(
    recorder: "Recorder", tmp_path: Path
) -> None:
    missing = tmp_path / "python"
    with pytest.raises(DataSetError, match=f"{missing}, where .* cannot be run: No such file"):
        start_in(missing, recorder)
