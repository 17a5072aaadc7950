"""An earlier release's whole runs end and can be resumed after a power failure (README.md)."""

import contextlib
import json
import os
import subprocess
import sys
import time
from pathlib import Path

import msgspec
import pytest

from greedw_daemon.configuration.settings import DAY_S, DAYS_MAX
from greedw_daemon.harness.cluster import LocalCluster
from greedw_daemon.whole_runs.directories import sent_record_path
from tests.shell.conftest import CommandResult, closing

from .archives import unpack
from .fixed_location import LOCATION, NoNamespacesError, mounted
from .make_whole_runs import EARLIER_MODEL, HOST, ORIGIN, PHASES

SAMPLES = sorted((Path(__file__).parent / "whole-runs").glob("*.tar.xz"), reverse=True)
WITH_STRAY_FILE = Path(__file__).parent / "whole-runs" / "0.7.0.tar.xz"
MOUNTED = LOCATION / "sample"
WAIT_S = 180.0

UNFINISHED = {"stopped": ("stopped", None), "failed": ("failed", 3), "running": ("failed", None)}
"""The states and exit codes of the runs that need a resume. All other runs finish."""

STRAY_TEXT = "artifact of stray\n"

pytestmark = pytest.mark.slow


class OpenedSample:
    """The current daemons on a sample, and the user's commands on the origin."""

    def __init__(self, directory, enter):
        self.directory, self.project = directory, directory / "project"
        self.recorded = json.loads((directory / "runs.json").read_text())
        self.ids = {case: run["id"] for case, run in self.recorded["runs"].items()}
        # The host would delete the directories for a resume once the sample is 30 days old.
        settings = {"GREEDW_KEEP_DATA": str(DAYS_MAX)}
        self.cluster = LocalCluster([ORIGIN, HOST], directory=directory, environment=settings)
        self._enter = enter
        for name, daemon in self.cluster.daemons.items():
            daemon.prefix, daemon.listen = enter, self.recorded["listening"][name]
            daemon.options = ["--state-dir", str(MOUNTED / name)]

    def greedw(self, *words):
        enter = *self._enter, "env", "-C", MOUNTED / "project"
        command = sys.executable, "-P", "-m", "greedw_cli", "--state-dir", MOUNTED / ORIGIN
        done = subprocess.run(
            [*enter, *command, *words],
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=WAIT_S,
            check=False,
        )
        return CommandResult(done.returncode, done.stdout, done.stderr)

    def have_all_ended(self):
        runs = (run for one in self.cluster.daemons.values() for run in one.status()["runs"])
        return all(run["state"] in {"finished", "failed", "stopped"} for run in runs)

    def stray(self):
        """Return the file that the run ``stray`` has written to the directory of ``failed``."""
        (name,) = self.recorded["stray_files"]
        return self.directory / name

    def results(self, case):
        return {file.name: file.read_text() for file in (self.project / "results" / case).iterdir()}


@contextlib.contextmanager
def opened(archive, scratch, prepare=lambda _directory: None):
    """Run the current daemons on a sample, and yield it when all of its runs have ended."""
    directory = unpack(archive, scratch / MOUNTED.name)
    prepare(directory)
    with contextlib.ExitStack() as stack:
        try:
            sample = OpenedSample(directory, stack.enter_context(mounted(scratch)))
        except NoNamespacesError as error:
            (pytest.fail if "TESTS_NEED_SYSTEM" in os.environ else pytest.skip)(str(error))
        cluster = stack.enter_context(closing(sample.cluster))
        cluster.start()
        cluster.wait_for(sample.have_all_ended, WAIT_S, "all runs to end")
        yield sample
        assert not any("Traceback" in daemon.log() for daemon in cluster.daemons.values())


@pytest.fixture(scope="module", params=SAMPLES, ids=lambda path: path.name.removesuffix(".tar.xz"))
def archive(request):
    return request.param


@pytest.fixture(scope="module")
def sample(archive, tmp_path_factory):
    """Yield a sample for the tests that change nothing."""
    with opened(archive, tmp_path_factory.mktemp("stored")) as found:
        yield found


@pytest.fixture(scope="module")
def sample_to_resume(archive, tmp_path_factory):
    with opened(archive, tmp_path_factory.mktemp("stored")) as found:
        yield found


def complete_results(case, start):
    return {"checkpoint.txt": f"{start}\n", "model.txt": f"model of {case} from start {start}\n"}


@pytest.mark.boundary(cases=1)
def test_every_run_is_listed_as_before_and_has_ended(sample):
    listed = {run["id"]: run for run in sample.greedw("status", "--json").json()["runs"]}
    assert listed.keys() == set(sample.ids.values())
    table = sample.greedw("jobs")
    assert table.code == 0, table
    endings = {}
    for case, before in sample.recorded["runs"].items():
        run = listed[before["id"]]
        for key in ("command", "machine", "started"):
            assert run[key] == before[key]
        assert run["id"] in table.out
        endings[case] = run["state"], run["whole"]["exit_code"]
    assert endings == dict.fromkeys(PHASES, ("finished", 0)) | UNFINISHED


@pytest.mark.boundary(cases=1)
def test_results_of_every_run_are_in_the_project(sample):
    expected = {case: complete_results(case, 2 if case == "restarting" else 1) for case in PHASES}
    expected |= {case: {"checkpoint.txt": "1\n"} for case in UNFINISHED}
    assert {case: sample.results(case) for case in PHASES} == expected


@pytest.mark.boundary(cases=1)
def test_interrupted_delivery_keeps_the_file_that_it_has_replaced(sample):
    replaced = sample.project / "greedw-runs" / sample.ids["applying"] / "replaced"
    assert (replaced / "results" / "applying" / "model.txt").read_text() == EARLIER_MODEL


def test_artifact_of_a_tracker_is_in_the_project_unless_it_has_strayed(sample):
    (file,) = sample.recorded["stray_files"] or ["project/artifacts/stray/artifact.txt"]
    assert (sample.directory / file).read_text() == STRAY_TEXT


@pytest.mark.parametrize("case", PHASES)
def test_attach_gives_the_output_and_the_exit_code(sample, case):
    result = sample.greedw("run", "--attach", sample.ids[case])
    assert result.code == {"stopped": 1, "failed": 3, "running": 1}.get(case, 0), result
    assert f"start {2 if case == 'restarting' else 1} of {case}\n" in result.out


@pytest.mark.parametrize("case", UNFINISHED)
def test_resume_continues_with_the_earlier_results(sample_to_resume, case):
    sample = sample_to_resume
    result = sample.greedw("resume", sample.ids[case])
    assert (result.code, result.out) == (0, f"start 2 of {case}\n"), result
    assert sample.results(case) == complete_results(case, 2)


def test_resume_brings_the_stray_file_home(tmp_path):
    with opened(WITH_STRAY_FILE, tmp_path) as sample:
        assert sample.stray().read_text() == STRAY_TEXT
        assert_resume_recovers_stray(sample)
        assert sample.results("failed") == complete_results("failed", 2)


def test_expiry_removes_all_but_the_stray_file(tmp_path):
    def age_directories(directory):
        for marker in (directory / HOST / "hosted").glob("*/released"):
            released_s = time.time() - (DAYS_MAX + 1) * DAY_S
            os.utime(marker, (released_s, released_s))

    with opened(WITH_STRAY_FILE, tmp_path, age_directories) as sample:
        hosted = sample.directory / HOST / "hosted"
        kept = hosted / sample.stray().relative_to(hosted).parts[0]

        def has_expired():
            return not (kept / "released").exists() and (kept / "files").exists()

        sample.cluster.wait_for(has_expired, WAIT_S, "the directory to expire")
        assert [path for path in kept.rglob("*") if path.is_file()] == [sample.stray()]
        assert sample.stray().read_text() == STRAY_TEXT
        # Without its checkpoint, the command fails as in its first start.
        assert_resume_recovers_stray(sample, code=3)


def assert_resume_recovers_stray(sample, code=0):
    result = sample.greedw("resume", sample.ids["failed"])
    assert result.code == code, result
    recovered = f"greedw-runs/{sample.ids['failed']}.2/recovered/artifacts/stray/artifact.txt"
    assert (sample.project / recovered).read_text() == STRAY_TEXT
    assert recovered in result.err


def test_records_keep_the_fields_that_an_attached_command_of_the_last_release_knows(
    tmp_path,
):
    previous = SAMPLES[0]
    stored = unpack(previous, tmp_path / "stored")
    (tmp_path / "opened").mkdir()
    with opened(previous, tmp_path / "opened") as sample:
        for run in sample.ids.values():
            paths = (sent_record_path(top / ORIGIN, run) for top in (stored, sample.directory))
            before, after = (msgspec.msgpack.decode(path.read_bytes()) for path in paths)
            assert not added_fields(before, after)


def added_fields(before, after):
    """Return the further fields of a run, of its order and of that order's submission."""
    pairs = (before, after), (before[0], after[0]), (before[0][1], after[0][1])
    return [field for old, new in pairs for field in new[len(old) :]]
