"""Concurrent submissions and ``greedw clean``, with real daemons."""

import signal
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest

from greedw_daemon.harness.cluster import LocalCluster
from tests.compute.programs.tiny import TINY
from tests.support.jobs.program_node import packed_of, parts_of
from tests.support.shell.commands import WAIT_S, Run, command
from tests.support.training import Training


def upload(daemon, part):
    daemon.call("upload", digest=part.digest, nbytes=part.nbytes, position=0, body=part.body)


@pytest.mark.slow
def test_jobs_submitted_at_once_finish_and_their_last_copy_is_not_removed_unasked(
    form: Callable[..., LocalCluster], greedw: Run
) -> None:
    cluster = form("a", "b", b={"GREEDW_PROGRAMS": "members"})
    a, b = cluster.daemons.values()
    on_a, on_b = (partial(command, greedw, daemon, "clean") for daemon in (a, b))
    parts = [parts_of(packed_of(f"{TINY}# {number}"), 10**6)[0] for number in range(2)]
    for part in parts:
        upload(a, part)
    train = partial(a.call, "train", timeout_s=WAIT_S, kind="program", epochs=1)
    with ThreadPoolExecutor() as pool:
        for reply in pool.map(lambda part: train(program=part.digest), parts):
            ended = Training(cluster, reply["job"]).wait_for_end((a, b), WAIT_S)
            assert {status["state"] for status in ended.values()} == {"finished"}
    first, last = (job["id"] for job in a.call("jobs")["jobs"])

    assert f"The last checkpoint of {first} is still on b." in on_a(first[:-1]).out
    assert [item["name"] for item in a.call("clean", names=[])["items"]] == [last]
    assert f"no connected member has the last checkpoint of {first}" in on_b(first, code=5).err
    assert (b.state_dir / "checkpoints" / first).exists()

    b.kill()
    (kept,) = on_b(first, last, "caches", "--yes", "--json").json()["items"]
    assert (kept["name"], set(kept["parts"])) == (last, {"checkpoints", "program"})
    assert len(list((b.state_dir / "checkpoints" / last).iterdir())) == 1


@pytest.mark.slow
def test_buffered_metrics_do_not_bring_a_removed_job_back(
    form: Callable[..., LocalCluster],
) -> None:
    cluster = form("a", "b", b={"GREEDW_PROGRAMS": "members"})
    a = cluster.daemons["a"]
    (part,) = parts_of(packed_of(TINY), 10**6)
    upload(a, part)
    reply = a.call("train", timeout_s=WAIT_S, kind="program", epochs=1, program=part.digest)
    job = Training(cluster, reply["job"])
    job.wait_for_end((a,), WAIT_S)

    a.call("clean", names=[job.id])
    a.signal(signal.SIGTERM)  # the daemon writes all buffered lines before it exits
    assert a.wait(WAIT_S) == 0

    assert not list((a.state_dir / "metrics").iterdir())
