"""The job queue with real daemons."""

from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Final

import pytest

from greedw_daemon.harness.cluster import LocalCluster
from greedw_daemon.harness.process import DaemonProcess
from tests.compute.programs.tiny import TINY
from tests.support.shell.commands import WAIT_S, Run, command
from tests.support.training import Training

DIGITS: Final = "/proc/self/cwd/digits"
"""A path that resolves to a different directory on each node."""

ENDLESS: Final = 100_000


def has_state(job: Training, daemon: DaemonProcess, state: str) -> bool:
    status = job.at(daemon)
    return status is not None and status["state"] == state


@pytest.mark.slow
def test_queued_program_and_data_run_in_order_after_their_submitter_is_killed(
    prepare: Callable[..., LocalCluster],
    greedw: Run,
    write_digits: Callable[[Path, int], Path],
    tmp_path: Path,
) -> None:
    cluster = prepare("a", "b", "c")
    for name, daemon in cluster.daemons.items():
        daemon.working_directory = tmp_path / name
        daemon.working_directory.mkdir()
        daemon.environment |= {"GREEDW_PROGRAMS": "members", "GREEDW_SHARE": "0.2"}
    cluster.start()
    cluster.form()
    a, b, c = cluster.daemons.values()
    on_a, on_b = partial(command, greedw, a), partial(command, greedw, b)
    write_digits(tmp_path / "a" / "digits", 0)
    (tmp_path / "rows.bin").write_bytes(bytes(range(256)) * 4200)  # too large for the bundle
    (tmp_path / "tiny.py").write_text(f"{TINY}\nassert open('rows.bin', 'rb').read()[-1] == 255\n")
    first = Training.start(cluster, b, epochs=ENDLESS)

    refused = on_a("train", "mnist-2nn", "--no-queue", code=5)
    assert f"job {first.id} is running already" in refused.err
    files = tmp_path / "tiny.py", "--with", tmp_path / "rows.bin"
    submitted = on_a("train", *files, "--epochs", 1, "--detach")
    assert "is queued at position 1" in submitted.err
    assert any('event="data fetched"' in daemon.log() for daemon in (b, c))
    removed = on_a("train", "mnist-2nn", "--detach").out.strip()
    reply = on_a("train", "mnist-2nn", "--data", DIGITS, "--epochs", 1, "--detach", "--json").json()
    assert reply["position"] == 3
    program, digits = Training(cluster, submitted.out.strip()), Training(cluster, reply["job"])
    a.kill()

    assert "is removed from the queue" in on_b("stop", removed).out
    listed = [(job["id"], job["state"], job["position"]) for job in b.call("jobs")["jobs"]]
    assert listed == [
        (removed, "stopped", None),
        (program.id, "queued", 1),
        (digits.id, "queued", 2),
        (first.id, "running", None),
    ]
    assert on_b("jobs").out.endswith("  position 2 in the queue\n")
    assert f"1. {program.id}" in on_b("status").out
    assert f"The job {first.id} is stopped." in on_b("stop").out
    for job in (program, digits):
        ended = job.wait_for_end((b, c), WAIT_S)
        assert {status["state"] for status in ended.values()} == {"finished"}
        assert ended["b"]["digests"]["b"] == ended["c"]["digests"]["c"]
    starts = [line for line in c.log().splitlines() if 'event="job started"' in line]
    assert len(starts) == 3
    assert all(job.id in line for job, line in zip((first, program, digits), starts, strict=True))
    cluster.wait_for(
        lambda: not list(b.state_dir.glob("queue/*")), WAIT_S, "the queued states to be deleted"
    )


@pytest.mark.slow
def test_queue_survives_a_restart_of_the_only_member_and_train_follows_its_job(
    form: Callable[..., LocalCluster], greedw: Run, start_greedw: Run, tmp_path: Path
) -> None:
    cluster = form("a", a={"GREEDW_SHARE": "0.3"})
    a = cluster.first
    on_a = partial(command, greedw, a)
    (tmp_path / "tiny.py").write_text(TINY)
    (tmp_path / "broken.py").write_text(f"{TINY}\nopen({str(tmp_path / 'tiny.py')!r}).close()\n")
    base = on_a("train", "mnist-2nn", "--epochs", 1, "--json").json()["job"]
    first = Training.start(cluster, a, epochs=ENDLESS)
    cluster.wait_for(
        lambda: list(a.state_dir.glob(f"checkpoints/{first.id}/0*")), WAIT_S, "a checkpoint"
    )
    assert "is running already" in on_a("resume", first.id, "--detach", code=5).err
    broken, resumed = (
        Training(cluster, on_a(*arguments, "--detach").out.strip())
        for arguments in (("train", tmp_path / "broken.py"), ("resume", base["id"], "--epochs", 2))
    )
    (tmp_path / "tiny.py").unlink()
    a.kill()
    cluster.start("a")
    cluster.wait_for(partial(has_state, first, a, "running"), WAIT_S, "the job to continue")

    waiting = start_greedw("train", "mnist-2nn", "--epochs", 1, "--state-dir", a.state_dir)
    assert any("is queued at position 3" in line for line in waiting.stderr)
    on_a("stop")
    out, err = waiting.communicate(timeout=WAIT_S)
    assert (waiting.returncode, "Done: accuracy" in out) == (0, True), (out, err)
    failed, finished = broken.at(a), resumed.at(a)
    assert failed is not None
    assert (failed["state"], "tiny.py" in failed["reason"]) == ("failed", True), failed
    assert finished is not None
    assert (finished["state"], finished["round"]) == ("finished", 2 * base["round"])
