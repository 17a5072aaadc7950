"""Launchers for other all-reduce implementations, with one rank in each node."""

import json
import os
import shlex
import shutil
import signal
import subprocess
import tempfile
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import IO, Final

from greedw_daemon.harness.namespace_network import DEVICE
from network.bed import Bed

ROOT: Final = Path(__file__).resolve().parents[2]
PROGRAMS: Final = ROOT / "benchmarks" / "peers"
STORE_PORT: Final = 29_500
END_S: Final = 5.0
POLL_S: Final = 0.05
TAIL_BYTES: Final = 2000
"""Length of the output tail that is quoted when a program fails."""

NAMES: Final = {
    "gloo": "torch.distributed",
    "openmpi": "mpi4py.MPI",
    "bare_ring": "torch.distributed, xxhash",
}
"""The supported peers and the modules that each needs."""

Times = dict[int, list[float]]
"""Seconds of each all-reduce, by size in bytes."""

Work = Mapping[int, int]
"""Number of all-reduces to run, by size in bytes."""


class PeerError(Exception):
    """A peer's program failed. The message includes the end of its output."""


def clean_environment() -> dict[str, str]:
    """Return the environment without host-specific OpenBLAS and daemon settings."""
    dropped = {"OPENBLAS_CORETYPE", "OPENBLAS_L2_SIZE", "GREEDW_STATE_DIR", "NOTIFY_SOCKET"}
    return {name: value for name, value in os.environ.items() if name not in dropped}


def missing(name: str, python: str) -> str:
    """Return why a peer cannot run, or an empty string if it can."""
    module = NAMES[name]
    if name == "openmpi" and shutil.which("mpirun") is None:
        return "the command mpirun (package openmpi-bin) is missing"
    check = [python, "-c", f"import numpy, {module}"]
    try:
        done = subprocess.run(check, capture_output=True, timeout=120, check=False)  # noqa: S603
    except OSError as error:
        return f"cannot run {python}: {error.strerror}"
    return "" if done.returncode == 0 else f"{python} cannot import {module} and numpy"


def measure(name: str, bed: Bed, python: str, work: Work, timeout_s: float) -> Times:
    """Run a peer's all-reduces on all nodes and return their times.

    Raises:
        PeerError: the program failed, timed out, or computed a wrong result.
    """
    words = [f"{nbytes}:{repetitions}" for nbytes, repetitions in work.items()]
    with tempfile.TemporaryDirectory(dir=bed.scratch) as scratch:
        if name == "openmpi":
            answer = _run_open_mpi(bed, python, words, Path(scratch), timeout_s)
        else:
            answer = _run_ranks(bed, python, name, words, Path(scratch), timeout_s)
    times: dict[str, list[float]] = json.loads(answer)
    return {int(nbytes): seconds for nbytes, seconds in times.items()}


def _run_ranks(
    bed: Bed, python: str, program: str, words: Sequence[str], scratch: Path, timeout_s: float
) -> str:
    return _run_all(program, _rank_commands(bed, python, program, words), scratch, timeout_s)


def _rank_commands(bed: Bed, python: str, program: str, words: Sequence[str]) -> list[list[str]]:
    """Return the command of each node's rank, with rank 0's store as the rendezvous."""
    commands: list[list[str]] = []
    for rank in range(bed.node_count):
        variables = {
            "RANK": str(rank),
            "WORLD_SIZE": str(bed.node_count),
            "MASTER_ADDR": bed.address(0),
            "MASTER_PORT": str(STORE_PORT),
            "GLOO_SOCKET_IFNAME": DEVICE,
        }
        settings = [f"{name}={value}" for name, value in variables.items()]
        command = [python, str(PROGRAMS / f"{program}.py"), *words]
        commands.append([*bed.command_prefix(rank), "env", *settings, *command])
    return commands


def torchrun_commands(
    bed: Bed, python: str, script: Sequence[str], *, restarts: int = 0
) -> list[list[str]]:
    """Return the torchrun command of each node, with one rank per node.

    With ``restarts``, the other nodes wait for a failed node, and all then run the script again.
    """
    # The scripts read greedw's bundled data, and ``python`` need not have greedw installed.
    variables = [f"PYTHONPATH={ROOT}:{ROOT / 'cli'}", f"GLOO_SOCKET_IFNAME={DEVICE}"]
    if restarts:
        # Rank 0 announces a shared store only in its first rendezvous, which a new node has missed.
        variables.append("TORCH_DISABLE_SHARE_RDZV_TCP_STORE=1")
    torchrun = ["env", *variables, python, "-m", "torch.distributed.run"]
    return [
        [*bed.command_prefix(node), *torchrun, *_rendezvous(bed, node, restarts), *script]
        for node in range(bed.node_count)
    ]


def _rendezvous(bed: Bed, node: int, restarts: int) -> list[str]:
    nodes = f"--nnodes={bed.node_count}"
    if not restarts:
        master = f"--master-addr={bed.address(0)}", f"--master-port={STORE_PORT}"
        return [nodes, *master, f"--node-rank={node}"]
    return [
        nodes, f"--max-restarts={restarts}", "--rdzv-backend=c10d", f"--rdzv-id={bed.tag}",
        f"--rdzv-endpoint={bed.address(0)}:{STORE_PORT}", f"--local-addr={bed.address(node)}",
    ]  # fmt: skip


def _run_open_mpi(
    bed: Bed, python: str, words: Sequence[str], scratch: Path, timeout_s: float
) -> str:
    """Run mpirun in node 0, with a script that enters the other nodes instead of ssh."""
    agent = scratch / "enter"
    agent.write_text(_agent(bed), encoding="utf-8")
    agent.chmod(0o700)
    hosts = ",".join(f"{bed.address(rank)}:1" for rank in range(bed.node_count))
    settings = {
        "plm": "rsh",
        "plm_rsh_agent": str(agent),
        # Otherwise MPI's daemons launch each other, and would need the agent's path.
        "plm_rsh_no_tree_spawn": "1",
        "btl": "tcp,self",
        "btl_tcp_if_include": DEVICE,
        "oob_tcp_if_include": DEVICE,
        "orte_tmpdir_base": str(scratch),
        # MPI assumes that each node is a separate machine, and would busy-poll.
        "mpi_yield_when_idle": "1",
    }
    options = [word for pair in settings.items() for word in ("--mca", *pair)]
    options += ["--allow-run-as-root", "--oversubscribe", "--bind-to", "none"]
    options += ["-np", str(bed.node_count), "--host", hosts]
    program = [python, str(PROGRAMS / "open_mpi.py"), *words]
    command = [*bed.command_prefix(0), "mpirun", *options, *program]
    return _run_all("openmpi", [command], scratch, timeout_s)


def _agent(bed: Bed) -> str:
    """Return an ssh replacement that runs a command line in the node with a given address."""
    cases = [
        f'{bed.address(number)}) exec {shlex.join(bed.command_prefix(number))} sh -c "$*" ;;'
        for number in range(bed.node_count)
    ]
    unknown = '*) echo "no node at $host" >&2; exit 1 ;;'
    return "\n".join(["#!/bin/sh", "host=$1; shift", 'case "$host" in', *cases, unknown, "esac\n"])


def _run_all(name: str, commands: Sequence[list[str]], scratch: Path, timeout_s: float) -> str:
    """Run commands concurrently until all succeed; return the output of the first."""
    logs = [scratch / f"{index}.log" for index in range(len(commands))]
    answers = [scratch / f"{index}.out" for index in range(len(commands))]
    processes: list[subprocess.Popen[bytes]] = []
    try:
        for command, log, answer in zip(commands, logs, answers, strict=True):
            with answer.open("wb") as out:
                processes.append(_start(command, out, log))
        _wait(name, processes, logs, timeout_s)
        return answers[0].read_text(encoding="utf-8")
    finally:
        _end(processes)


def _start(command: Sequence[str], stdout: IO[bytes], log: Path) -> subprocess.Popen[bytes]:
    with log.open("wb") as err:
        return subprocess.Popen(  # noqa: S603 - our own programs
            command,
            stdin=subprocess.DEVNULL,
            stdout=stdout,
            stderr=err,
            env=clean_environment(),
            start_new_session=True,
        )


def _check(name: str, processes: Sequence[subprocess.Popen[bytes]], logs: Sequence[Path]) -> None:
    for process, log in zip(processes, logs, strict=True):
        if code := process.poll():
            raise PeerError(f"{name} ended with {code}:\n{_log_tail(log)}")


def _wait(
    name: str, processes: Sequence[subprocess.Popen[bytes]], logs: Sequence[Path], timeout_s: float
) -> None:
    deadline_s = time.monotonic() + timeout_s
    while True:
        _check(name, processes, logs)
        if all(process.returncode == 0 for process in processes):
            return
        if time.monotonic() > deadline_s:
            raise PeerError(f"{name} took more than {timeout_s:.0f} s:\n{_log_tail(logs[0])}")
        time.sleep(POLL_S)


def _end(processes: Sequence[subprocess.Popen[bytes]]) -> None:
    for number, wait_s in ((signal.SIGTERM, END_S), (signal.SIGKILL, END_S)):
        running = [process for process in processes if process.poll() is None]
        for process in running:
            os.killpg(process.pid, number)
        deadline_s = time.monotonic() + wait_s
        while any(p.poll() is None for p in running) and time.monotonic() < deadline_s:
            time.sleep(POLL_S)


def _log_tail(log: Path) -> str:
    return log.read_text(encoding="utf-8", errors="replace")[-TAIL_BYTES:].strip()
