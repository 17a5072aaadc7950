"""A job's data that some machines have, and how the others come to it."""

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
"""The same path on all nodes leads to each one's own folder."""

WAIT_S: Final = 40.0
SLOW_MBIT: Final = 5
"""All embedded digits take twice as long then as a job's beginning waits for data."""

Run = Callable[..., Any]
WriteDigits = Callable[[Path, int], Path]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    rests = {"GREEDW_SHARE": "0.2"}  # one test waits for a slow link while a job runs
    network = RelayNetwork("abc")
    made = LocalCluster("abc", environment=rests, network=network, popen=ForkedPopen)
    with closing(made):
        for name, daemon in made.daemons.items():
            daemon.working_directory = tmp_path_factory.mktemp(name)
        made.start()
        made.form()
        yield made


def home(daemon: DaemonProcess) -> Path:
    assert daemon.working_directory is not None
    return daemon.working_directory


def write_all_digits(folder: Path) -> None:
    """Write the embedded digits as plain files."""
    folder.mkdir()
    for file in (resources.files("greedw_p2p.data") / "mnist10k").iterdir():
        if file.name.endswith(".gz"):
            name = file.name.removesuffix(".gz")
            (folder / name).write_bytes(gzip.decompress(file.read_bytes()))


def kept(daemon: DaemonProcess) -> list[str]:
    """Return the digests of the data that a daemon has from others."""
    return [path.parent.name for path in daemon.state_dir.glob("data/*/whole")]


def test_data_comes_to_machines_without_it_or_with_other_data_and_is_kept(
    cluster: LocalCluster, write_digits: WriteDigits, greedw: Run
) -> None:
    a, b, c = cluster.daemons.values()
    write_digits(home(a) / "digits", 0)
    write_digits(home(b) / "digits", 1)
    order = ("train", "mnist-2nn", "--data", DIGITS, "--epochs", 1, "--together", "--json")
    for _ in range(2):
        job = greedw(*order, "--state-dir", a.state_dir).json()["job"]
        ended = Training(cluster, job["id"]).wait_for_end((a, b, c), WAIT_S)
        assert len({told["digests"][name] for name, told in ended.items()}) == 1
    assert kept(a) == []
    assert kept(b) == kept(c) != []
    for daemon in (b, c):
        assert daemon.log().count('event="data fetched"') == 1
    told = greedw("events", "--state-dir", b.state_dir).out
    assert "fetched the data of job" in told
    assert "here" in told  # what is at its own path
    resumed = greedw("resume", "--epochs", 2, "--json", "--state-dir", c.state_dir).json()["job"]
    assert (resumed["state"], resumed["round"]) == ("finished", 6)


@pytest.mark.slow
def test_job_begins_without_a_machine_whose_data_takes_long_and_whose_holder_dies(
    cluster: LocalCluster, greedw: Run
) -> None:
    a, b, c = cluster.daemons.values()
    for daemon in (a, b):
        write_all_digits(home(daemon) / "more")
    cluster.network.limit("c", SLOW_MBIT)
    path = DIGITS.replace("digits", "more")
    order = ("train", "mnist-2nn", "--data", path, "--epochs", 100_000, "--together", "--detach")
    started = greedw(*order, "--state-dir", a.state_dir)
    assert started.code == 0, started
    job = Training(cluster, started.out.strip())
    job.wait_for_rounds((a, b), 2, WAIT_S)
    told = re.compile(r"1 machine lacks the data: sending 7.85 MB to c, [1-9]\d? % done")
    for daemon in (a, b):
        cluster.wait_for(partial(says, daemon, told), WAIT_S, "news of c", log_source=daemon)

    # Probes of the link that has just become slow may have held the first one's answer up.
    before = c.log()
    asked = re.findall(r'event="data (?:missing here|not fetched)" .*asked=(\w)', before)[-1]
    first, other = (a, b) if asked == "a" else (b, a)
    first.kill()  # c has a part from there, and gets the rest from the other one
    cluster.network.limit("c", 0)
    job.wait_for_rounds((other, c), 2, WAIT_S)
    assert f'event="data not fetched" peer={first.name}' in c.log()[len(before) :]
    assert re.search(rf'event="data fetched" .*source={other.name}', c.log())
    cluster.start(first.name)
    job.wait_for_rounds((a, b, c), 2, WAIT_S)
    assert greedw("stop", "--state-dir", c.state_dir).code == 0
    ended = job.wait_for_end((a, b, c), WAIT_S)
    assert len({told["digests"][name] for name, told in ended.items()}) == 1


@pytest.mark.slow
def test_machines_whose_owners_want_no_such_data_say_so_together_and_forget_old_data(
    cluster: LocalCluster, write_digits: WriteDigits, greedw: Run
) -> None:
    a, b, c = cluster.daemons.values()
    for daemon in (b, c):
        daemon.kill()
        daemon.environment |= {"GREEDW_ACCEPT_DATA": "100kB", "GREEDW_KEEP_DATA": "0"}
        cluster.start(daemon.name)
    cluster.wait_for_members("abc")
    for daemon in (b, c):
        cluster.wait_for(partial(is_empty, daemon), WAIT_S, "old data to go", log_source=daemon)
    write_digits(home(a) / "large", 3)
    path = DIGITS.replace("digits", "large")
    answer = greedw("train", "mnist-2nn", "--data", path, "--state-dir", a.state_dir)
    assert answer.code == 6, answer
    for name in "bc":
        assert f"{name} takes up to 100 kB for a job from other members" in answer.err
        assert f"copy the data to {name}" in answer.err
    assert "550 kB" in answer.err
    assert "greedwd --accept-data" in answer.err


def says(daemon: DaemonProcess, told: re.Pattern[str]) -> bool:
    """Tell whether a daemon says so of the newest job."""
    job = daemon.newest_job()
    return job is not None and told.fullmatch(job["reason"]) is not None


def is_empty(daemon: DaemonProcess) -> bool:
    return not kept(daemon)
