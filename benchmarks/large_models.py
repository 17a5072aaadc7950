"""Memory and speed of PyTorch programs at real model sizes, beside a plain loop.

    python benchmarks/large_models.py memory    # peak bytes per parameter in each mode
    python benchmarks/large_models.py step      # time per step of ResNet-18 in single-node mode
    python benchmarks/large_models.py gpt2      # fine-tuning through a crash and a join

All daemons run on loopback, with one thread and without loaders. ``gpt2`` needs transformers, and
downloads the model. The exit code is 1 if a goal is missed.
"""

import argparse
import os
import subprocess
import sys
import tempfile
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Generator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from statistics import median
from typing import Final, Self

from safetensors import safe_open

from greedw_daemon.harness.cluster import LocalCluster
from greedw_daemon.harness.process import DaemonProcess
from greedw_p2p.errors import DaemonError
from report import failed, spread, table
from support import Training

MODELS: Final = Path(__file__).parent / "models"
ENVIRONMENT: Final = {
    "GREEDW_THREADS": "1",
    "GREEDW_LOADERS": "0",
    "GREEDW_DEVICE": "cpu",
    "GREEDW_PROGRAMS": "members",
    "OMP_NUM_THREADS": "1",
}
TIMEOUT_S: Final = 900.0
SAMPLING_S: Final = 0.02
WIDTH, EMPTY_WIDTH, LAYERS = 1000, 4, 40

PLAIN, SOLO, LOCAL = "plain PyTorch loop", "single-node mode", "local SGD"
PARALLEL, JOIN, RESUME = "data-parallel mode", "a machine joins", "the job resumes"
BYTES_GOALS: Final = {SOLO: 22, LOCAL: 30, PARALLEL: 30, JOIN: 34, RESUME: 34}
BUILT_IN_BYTES_GOALS: Final = BYTES_GOALS | {SOLO: 18, PARALLEL: 27}
"""greedw's own optimizers need no copy of a mean gradient."""

STEP_RATIO_GOAL: Final = 1.1
GPT2_BYTES_GOAL: Final = 8e9


class MemoryWatch(threading.Thread):
    """Samples the memory of some processes, each together with its children."""

    def __init__(self, pids: Callable[[], Sequence[int]]) -> None:
        super().__init__(daemon=True)
        self._pids, self._is_done = pids, threading.Event()
        self.largest_bytes = self.total_bytes = 0
        """The peak of the largest process with its children, and the peak of all together."""

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._is_done.set()
        self.join()

    def run(self) -> None:
        """Sample until the context ends."""
        while not self._is_done.wait(SAMPLING_S):
            sizes = [_memory_bytes(pid) for pid in self._pids()]
            self.largest_bytes = max(self.largest_bytes, *sizes, 0)
            self.total_bytes = max(self.total_bytes, sum(sizes))


def _memory_bytes(root: int) -> int:
    """Return the anonymous memory and the memory files of a process and its children.

    The page cache of files on disk is not counted, because the kernel can reclaim it.
    """
    anonymous, files, pending = 0, dict[int, int](), [Path(f"/proc/{root}")]
    for process in pending:
        with suppress(OSError, IndexError):  # the process has exited
            status = (process / "status").read_text()
            anonymous += 1024 * int(status.partition("RssAnon:")[2].split()[0])
            children = (process / "task" / process.name / "children").read_text().split()
            pending += (Path("/proc", child) for child in children)
            for link in (process / "fd").iterdir():
                with suppress(OSError):
                    if str(link.readlink()).startswith(("/memfd:", "/dev/shm/")):  # noqa: S108
                        found = link.stat()
                        files[found.st_ino] = 512 * found.st_blocks
    return anonymous + sum(files.values())


@contextmanager
def running(members: str, others: str = "") -> Generator[LocalCluster]:
    """Yield a cluster of ``members``. The daemons in ``others`` run, but have not joined."""
    with LocalCluster([*members, *others], environment=ENVIRONMENT) as cluster:
        cluster.start()
        cluster.form(names=members)
        yield cluster


def watching(cluster: LocalCluster) -> MemoryWatch:
    """Return a watch of all running daemons."""
    return MemoryWatch(lambda: [d.pid for d in cluster.daemons.values() if d.is_running()])


def greedw(daemon: DaemonProcess, command: str, *arguments: object) -> str:
    """Run a command and return its output; raises DaemonError."""
    words = [sys.executable, "-m", "greedw_cli", command, "--state-dir", daemon.state_dir]
    done = subprocess.run(  # noqa: S603 - our own command
        [*map(str, words), *map(str, arguments)],
        capture_output=True, text=True, timeout=TIMEOUT_S, check=False,
    )  # fmt: skip
    if done.returncode:
        raise DaemonError(f"greedw {command} failed: {done.stderr}\n{daemon.log_tail()}")
    return done.stdout.strip()


def run_plain_loop(*arguments: object) -> int:
    """Run a program as a script, and return its peak memory."""
    command = [sys.executable, *map(str, arguments)]
    with (
        subprocess.Popen(command, env=os.environ | ENVIRONMENT) as process,  # noqa: S603
        MemoryWatch(lambda: [process.pid]) as watch,
    ):
        if process.wait(TIMEOUT_S):
            raise DaemonError(f"{arguments[0]} failed")
    return watch.largest_bytes


def admit(cluster: LocalCluster, name: str, by: str) -> tuple[float, int]:
    """Join a machine to a running job. Return the seconds and the state transfers it took."""
    started_s, joiner = time.monotonic(), cluster.daemons[name]
    token = cluster.daemons[by].call("invite", ttl_s=600, uses=1)["token"]
    joiner.call("join", timeout_s=TIMEOUT_S, token=token)
    cluster.wait_for(
        lambda: joiner.status()["state"] == "member", TIMEOUT_S, f"{name} to be admitted"
    )
    return time.monotonic() - started_s, joiner.log().count("state installed")


# -- memory -----------------------------------------------------------------------------------


def peaks(width: int, *, is_own: bool, modes: Sequence[str]) -> dict[str, int]:
    """Return the peak memory of a daemon with its worker in each mode."""
    program, found = MODELS / "dense.py", dict[str, int]()
    rest = ["--", width, "own"] if is_own else ["--optimizer", "adamw", "--", width]
    if PLAIN in modes:
        found[PLAIN] = run_plain_loop(program, width)
    for mode, members, options in (
        (SOLO, "a", ("--batch", 32, "--steps", 8)),
        (LOCAL, "ab", ("--batch", 32, "--steps", 32, "--local-steps", 4)),
    ):
        if mode in modes:
            with running(members) as cluster, watching(cluster) as watch:
                greedw(cluster.first, "train", program, *options, *rest)
            found[mode] = watch.largest_bytes
    if PARALLEL not in modes:
        return found
    with running("ab", "c") as cluster:
        daemons = list(cluster.daemons.values())
        with watching(cluster) as watch:
            options = "--batch", 96, "--epochs", 1000, "--together", "--detach"
            job = Training(cluster, greedw(daemons[0], "train", program, *options, *rest))
            job.wait_for_rounds(daemons[:2], 6, TIMEOUT_S)
        found[PARALLEL] = watch.largest_bytes
        with watching(cluster) as watch:
            if (transfers := admit(cluster, "c", "a")[1]) != 1:
                raise DaemonError(f"the joining machine needed {transfers} state transfers")
            job.wait_for_rounds(daemons, 3, TIMEOUT_S)
        found[JOIN] = watch.largest_bytes
        with watching(cluster) as watch:
            greedw(daemons[0], "stop")
            job = Training(cluster, greedw(daemons[0], "resume", "--detach"))
            job.wait_for_rounds(daemons, 3, TIMEOUT_S)
        found[RESUME] = watch.largest_bytes
    return found


def memory(options: argparse.Namespace) -> bool:
    """Print the peak bytes per parameter, above those of the same program without a model."""
    peaks(EMPTY_WIDTH, is_own=False, modes=(SOLO,))  # compiling kernels would inflate the baseline
    baselines = {own: peaks(EMPTY_WIDTH, is_own=own, modes=(PLAIN, SOLO)) for own in (True, False)}
    parameters, found = LAYERS * WIDTH * (WIDTH + 1), defaultdict[object, list[float]](list)
    for _ in range(options.turns):
        for is_own in (True, False):
            modes, empty = [PLAIN] * is_own + options.modes, baselines[is_own]
            for mode, peak in peaks(WIDTH, is_own=is_own, modes=modes).items():
                found[mode, is_own].append((peak - empty.get(mode, empty[SOLO])) / parameters)
    rows = [
        [mode, *(spread(found[mode, own], digits=1) if found[mode, own] else "-" for own in (1, 0))]
        for mode in (PLAIN, *BYTES_GOALS)
    ]
    sys.stdout.write(table(["mode", "`torch.optim.AdamW`", "`--optimizer adamw`"], rows))
    return all(
        median(found[mode, is_own] or [0]) <= goal
        for is_own, goals in ((True, BYTES_GOALS), (False, BUILT_IN_BYTES_GOALS))
        for mode, goal in goals.items()
    )


# -- step -------------------------------------------------------------------------------------


def step(options: argparse.Namespace) -> bool:
    """Print the mean time per step of ResNet-18, in single-node mode and in a plain loop."""
    program, steps, plain_ms, solo_ms = MODELS / "resnet.py", options.steps, list[float](), []
    with tempfile.TemporaryDirectory() as directory, running("a") as cluster:
        times = Path(directory) / "times"

        def mean_ms() -> float:
            """Return the mean interval between the last calls of the loss, after a warm-up."""
            starts = [float(line) for line in times.read_text().split()][2 - steps :]
            return 1000 * (starts[-1] - starts[0]) / (len(starts) - 1)

        for _ in range(options.turns):
            run_plain_loop(program, times, steps)
            plain_ms.append(mean_ms())
            sizes = "--batch", 32, "--micro-batch", 32, "--epochs", 1
            greedw(cluster.first, "train", program, *sizes, "--", times, steps)
            solo_ms.append(mean_ms())
    ratios = [solo / plain for solo, plain in zip(solo_ms, plain_ms, strict=True)]
    row = ["ResNet-18", spread(plain_ms, "ms", 0), spread(solo_ms, "ms", 0), spread(ratios)]
    sys.stdout.write(table(["model", "plain loop", "single-node mode", "ratio"], [row]))
    return median(ratios) <= STEP_RATIO_GOAL


# -- gpt2 -------------------------------------------------------------------------------------


def gpt2(options: argparse.Namespace) -> bool:
    """Fine-tune GPT-2 on two daemons, kill the one that trains, admit a third, and export."""
    with running("ab", "c") as cluster, tempfile.TemporaryDirectory() as directory:
        a, b, c = cluster.daemons.values()
        with watching(cluster) as two:
            sizes = "--batch", 8, "--steps", options.steps, "--detach"
            job = Training(cluster, greedw(a, "train", MODELS / "gpt2.py", *sizes))
            job.wait_for_rounds((a, b), 1, TIMEOUT_S)
            trainer = max((a, b), key=lambda daemon: _memory_bytes(daemon.pid))
            killed_after = job.round_at(trainer)
            trainer.kill()
            cluster.start(trainer.name)
            cluster.wait_for_members("ab", TIMEOUT_S)
        with watching(cluster) as three:
            admitted_s, transfers = admit(cluster, "c", "a")
            admitted_after = job.round_at(c)
            ended = job.wait_for_end((a, b, c), TIMEOUT_S)
        if len({status["digests"][name] for name, status in ended.items()}) != 1:
            raise DaemonError("the replicas differ")
        if ended["c"]["round"] != options.steps or admitted_after == options.steps:
            raise DaemonError(f"the job ended too early: {ended['c']}")
        output = Path(directory) / "gpt2.safetensors"
        greedw(c, "export", "-o", output)
        with safe_open(output, "numpy") as file:
            tensors = len(file.keys())
        rows = [
            ["steps", str(options.steps)],
            ["peak memory of two daemons with their workers", f"{two.total_bytes / 1e9:.1f} GB"],
            ["committed steps when the training machine was killed", str(killed_after)],
            ["time to admit a third machine, loading included", f"{admitted_s:.0f} s"],
            ["state transfers to that machine", str(transfers)],
            ["peak memory of all three", f"{three.total_bytes / 1e9:.1f} GB"],
            ["final held-out loss", f"{ended['c']['held_out_loss']:.2f}"],
            ["exported tensors", str(tensors)],
        ]
    sys.stdout.write(table(["GPT-2", "result"], rows))
    return two.total_bytes <= GPT2_BYTES_GOAL and transfers == 1


def main() -> int:
    """Run one of the benchmarks."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    benchmarks = {function.__name__: function for function in (memory, step, gpt2)}
    parser.add_argument("benchmark", choices=benchmarks)
    parser.add_argument("--turns", type=int, default=3, help="repetitions of memory and step")
    parser.add_argument("--steps", type=int, default=30, help="training steps of step and gpt2")
    modes = [SOLO, LOCAL, PARALLEL]
    parser.add_argument("--modes", nargs="+", choices=modes, default=modes, help="for memory")
    options = parser.parse_args()
    try:
        return 0 if benchmarks[options.benchmark](options) else 1
    except DaemonError as error:
        return failed(error)


if __name__ == "__main__":
    sys.exit(main())
