"""Transfer of a job's data to the machines that lack it."""

import gzip
import re
from collections.abc import Callable, Iterator
from functools import partial
from importlib import resources
from pathlib import Path
from typing import Any, Final

import pytest

from greedw_daemon.harness.cluster import LocalCluster
from greedw_daemon.harness.process import DaemonProcess
from tests.support.forked_process import ForkedPopen
from tests.support.relay_network import RelayNetwork
from tests.support.training import Training

from .conftest import closing

DIGITS: Final = "/proc/self/cwd/digits"
"""A path that resolves to a different directory on each node."""

WAIT_S: Final = 40.0
SLOW_MBIT: Final = 5
"""Bandwidth at which the embedded digits take twice as long as a starting job waits for data."""

Run = Callable[..., Any]
WriteDigits = Callable[[Path, int], Path]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    throttled = {"GREEDW_SHARE": "0.2"}  # one test waits for a slow link while a job runs
    network = RelayNetwork("abc")
    made = LocalCluster("abc", environment=throttled, network=network, popen=ForkedPopen)
    with closing(made):
        for name, daemon in made.daemons.items():
            daemon.working_directory = tmp_path_factory.mktemp(name)
        made.start()
        made.form()
        yield made


def home(daemon: DaemonProcess) -> Path:
    assert daemon.working_directory is not None
    return daemon.working_directory


def write_all_digits(directory: Path) -> None:
    """Write the embedded digits as uncompressed files."""
    directory.mkdir()
    for file in (resources.files("greedw_p2p.data") / "mnist10k").iterdir():
        if file.name.endswith(".gz"):
            name = file.name.removesuffix(".gz")
            (directory / name).write_bytes(gzip.decompress(file.read_bytes()))


def fetched_digests(daemon: DaemonProcess) -> list[str]:
    """Return the digests of the data sets that a daemon has fetched from other members."""
    return [path.parent.name for path in daemon.state_dir.glob("data/*/whole")]


@pytest.mark.slow
def test_data_is_sent_to_machines_with_missing_or_different_data_and_cached(
    cluster: LocalCluster, write_digits: WriteDigits, greedw: Run
) -> None:
    a, b, c = cluster.daemons.values()
    write_digits(home(a) / "digits", 0)
    write_digits(home(b) / "digits", 1)
    arguments = ("train", "mnist-2nn", "--data", DIGITS, "--epochs", 1, "--together", "--json")
    for _ in range(2):
        job = greedw(*arguments, "--state-dir", a.state_dir).json()["job"]
        ended = Training(cluster, job["id"]).wait_for_end((a, b, c), WAIT_S)
        assert len({report["digests"][name] for name, report in ended.items()}) == 1
    assert fetched_digests(a) == []
    assert fetched_digests(b) == fetched_digests(c) != []
    for daemon in (b, c):
        assert daemon.log().count('event="data fetched"') == 1
    events = greedw("events", "--state-dir", b.state_dir).out
    assert "fetched the data of job" in events
    assert "this machine has" in events  # the event describes b's local copy
    resumed = greedw("resume", "--epochs", 2, "--json", "--state-dir", c.state_dir).json()["job"]
    assert (resumed["state"], resumed["round"]) == ("finished", 6)


@pytest.mark.slow
def test_job_starts_during_a_slow_data_transfer_that_survives_its_source_dying(
    cluster: LocalCluster, greedw: Run
) -> None:
    a, b, c = cluster.daemons.values()
    for daemon in (a, b):
        write_all_digits(home(daemon) / "more")
    cluster.network.limit("c", SLOW_MBIT)
    path = DIGITS.replace("digits", "more")
    arguments = (
        "train",
        "mnist-2nn",
        "--data",
        path,
        "--epochs",
        100_000,
        "--together",
        "--detach",
    )
    started = greedw(*arguments, "--state-dir", a.state_dir)
    assert started.code == 0, started
    job = Training(cluster, started.out.strip())
    job.wait_for_rounds((a, b), 2, WAIT_S)
    progress = re.compile(r"1 machine lacks the data: sending 7.85 MB to c, [1-9]\d? % done")
    for daemon in (a, b):
        cluster.wait_for(
            partial(reason_matches, daemon, progress),
            WAIT_S,
            "the transfer progress of c",
            log_source=daemon,
        )

    # Bandwidth probes on the newly limited link may have delayed the first source's reply.
    before = c.log()
    asked = re.findall(r'event="data (?:missing here|not fetched)" .*asked=(\w)', before)[-1]
    first, other = (a, b) if asked == "a" else (b, a)
    first.kill()  # c has part of the data and fetches the rest from the other source
    cluster.network.limit("c", 0)
    job.wait_for_rounds((other, c), 2, WAIT_S)
    assert f'event="data not fetched" peer={first.name}' in c.log()[len(before) :]
    assert re.search(rf'event="data fetched" .*source={other.name}', c.log())
    cluster.start(first.name)
    job.wait_for_rounds((a, b, c), 2, WAIT_S)
    assert greedw("stop", "--state-dir", c.state_dir).code == 0
    ended = job.wait_for_end((a, b, c), WAIT_S)
    assert len({report["digests"][name] for name, report in ended.items()}) == 1


@pytest.mark.slow
def test_data_limits_are_reported_for_all_machines_and_old_data_is_deleted(
    cluster: LocalCluster, write_digits: WriteDigits, greedw: Run
) -> None:
    a, b, c = cluster.daemons.values()
    for daemon in (b, c):
        daemon.kill()
        daemon.environment |= {"GREEDW_ACCEPT_DATA": "100kB", "GREEDW_KEEP_DATA": "0"}
        cluster.start(daemon.name)
    cluster.wait_for_members("abc")
    for daemon in (b, c):
        cluster.wait_for(
            partial(has_no_fetched_data, daemon),
            WAIT_S,
            "old data to be deleted",
            log_source=daemon,
        )
    write_digits(home(a) / "large", 3)
    path = DIGITS.replace("digits", "large")
    answer = greedw("train", "mnist-2nn", "--data", path, "--state-dir", a.state_dir)
    assert answer.code == 6, answer
    for name in "bc":
        assert f"{name} accepts at most 100 kB per job from other members" in answer.err
        assert f"on {name} with greedwd --accept-data SIZE, or copy the data there" in answer.err
    assert "550 kB" in answer.err
    assert "greedwd --accept-data" in answer.err


def reason_matches(daemon: DaemonProcess, pattern: re.Pattern[str]) -> bool:
    """Return whether the reason that a daemon reports for the newest job matches."""
    job = daemon.newest_job()
    return job is not None and pattern.fullmatch(job["reason"]) is not None


def has_no_fetched_data(daemon: DaemonProcess) -> bool:
    return not fetched_digests(daemon)
