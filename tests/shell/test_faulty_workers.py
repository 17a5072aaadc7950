"""Jobs that some machines cannot compute: the error report, and whether the others finish."""

import re
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any, Final

import pytest

from greedw_daemon.harness.cluster import LocalCluster
from greedw_daemon.worker.process.fault import FAULT_VARIABLE
from greedw_p2p.errors import DaemonError
from tests.support.forked_process import ForkedPopen
from tests.support.training import Training

from .conftest import closing

pytestmark = pytest.mark.slow

DIGITS: Final = "/proc/self/cwd/digits"
"""A path that resolves to a different directory on each node."""

END_S: Final = 30.0

Run = Callable[..., Any]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    """Yield a cluster in which the workers of b and c raise in the fifth round of each job."""
    with closing(LocalCluster("abc", popen=ForkedPopen)) as made:
        for name, daemon in made.daemons.items():
            daemon.working_directory = tmp_path_factory.mktemp(name)
            daemon.environment["GREEDW_ACCEPT_DATA"] = "0"
            if name in "bc":
                daemon.environment[FAULT_VARIABLE] = "raise:5"
        made.start()
        made.form()
        yield made


def test_different_data_on_a_node_that_accepts_none_is_refused_with_name_and_hashes(
    cluster: LocalCluster, write_digits: Callable[[Path, int], Path]
) -> None:
    def write(name: str, first: int) -> None:
        home = cluster.daemons[name].working_directory
        assert home is not None
        write_digits(home / "digits", first)

    write("a", 0)
    write("c", 0)
    with pytest.raises(DaemonError) as missing:
        Training.start(cluster, cluster.first, data_dir=DIGITS)
    assert "b" in re.findall(r"\w+", str(missing.value))
    assert DIGITS in str(missing.value)
    write("b", 1)
    with pytest.raises(DaemonError) as different:
        Training.start(cluster, cluster.first, data_dir=DIGITS)
    assert "b" in re.findall(r"\w+", str(different.value))
    assert len(set(re.findall(r"\b[0-9a-f]{8}\b", str(different.value)))) == 2
    for daemon in cluster.daemons.values():
        job = daemon.newest_job()
        assert job is None or (job["state"], job["round"]) == ("failed", 0)


def test_job_fails_with_the_reason_when_too_few_members_can_run_it(
    cluster: LocalCluster, greedw: Run
) -> None:
    answer = greedw("train", "mnist-2nn", "--together", "--state-dir", cluster.first.state_dir)
    assert answer.code == 1, answer
    assert {"b", "c"} & set(re.findall(r"\w+", answer.err))
    assert f"{FAULT_VARIABLE} asked for" in answer.err
    for daemon in cluster.daemons.values():
        job = cluster.wait_for(partial(newest, daemon, "failed"), END_S, "the job to fail")
        assert FAULT_VARIABLE in job["reason"]
    cluster.wait_for_members("abc")


def test_others_finish_the_job_when_one_members_worker_raises(
    cluster: LocalCluster, greedw: Run
) -> None:
    repaired = cluster.daemons["c"]
    del repaired.environment[FAULT_VARIABLE]
    repaired.kill()
    cluster.start("c")
    cluster.wait_for_members("abc")
    failed_before = fault_count(cluster.daemons["b"])
    arguments = ("train", "mnist-2nn", "--epochs", 2, "--batch", 800, "--together")
    answer = greedw(*arguments, "--state-dir", cluster.first.state_dir)
    assert answer.code == 0, answer
    assert fault_count(cluster.daemons["b"]) == failed_before + 1
    for name in "ac":
        assert newest(cluster.daemons[name], "finished")
    cluster.wait_for_members("abc")


def newest(daemon: Any, state: str) -> dict[str, Any] | None:
    job: dict[str, Any] | None = daemon.newest_job()
    return job if job is not None and job["state"] == state else None


def fault_count(daemon: Any) -> int:
    """Count the worker failures that the injected fault caused."""
    return len(re.findall(rf'event="worker failed".*{FAULT_VARIABLE} asked for', daemon.log()))
