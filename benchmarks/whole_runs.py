"""Compare greedw run --on with python, and with rsync and ssh.

    python benchmarks/whole_runs.py

Needs root, two cores, iproute2, rsync, OpenSSH and PyTorch. A laptop and a desk have one core and
one network namespace each. Their link is not limited, and both tools encrypt it. rsync copies the
project before the command and back after it. Traffic is what the laptop sends, with all headers.
Writes are those of both machines, which share a disk.
headline.py measures the sweep on the same machines.
"""

import argparse
import os
import shlex
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Generator, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Final, NamedTuple

import numpy as np
import psutil

from contest.cells import Cell, Point
from contest.measurement import current_commit
from contest.series import SIDE_BY_SIDE
from greedw_daemon.harness.cluster import LocalCluster
from greedw_daemon.harness.namespace_network import NamespaceNetwork, run_command
from greedw_daemon.harness.process import DaemonProcess
from greedw_daemon.whole_runs.directories import read_sent_run
from greedw_p2p.cluster.whole_runs.sent_run import SentPhase
from greedw_p2p.data.images.mnist import load_digits
from greedw_p2p.errors import DaemonError
from idle import sent_bytes
from report import failed, spread, table

NAMES: Final = "laptop", "desk"
DATA_BYTES: Final = 2 * 10**9
FILES: Final = 20_000
RESULT_BYTES: Final = 5 * 10**9
SEEDS: Final = range(6)
EPOCHS: Final = 24
REPEATS: Final = 5
TIMEOUT_S: Final = 3600

Rows = Iterator[list[str]]


class Cost(NamedTuple):
    """One whole command."""

    total_s: float
    sent_bytes: int
    written_bytes: int


def cost_text(costs: Sequence[Cost]) -> str:
    """Return the times, and the largest traffic and writes."""
    times = [cost.total_s for cost in costs]
    sent = max(cost.sent_bytes for cost in costs) / 1e6
    written = max(cost.written_bytes for cost in costs) / 1e6
    total = spread(times, "s") if len(times) > 1 else f"{times[0]:.1f} s"
    return f"{total}; {sent:,.1f} MB sent, {written:,.0f} MB written"


def written_bytes() -> int:
    """Write all pending data, and return the disks' counter."""
    os.sync()
    counters = psutil.disk_io_counters()
    return 0 if counters is None else counters.write_bytes


class OneCoreMachines(NamespaceNetwork):
    """Gives each machine its own core, and the daemons their default TLS."""

    def prefix_of(self, name: str) -> list[str]:
        """Return the prefix for a command on a machine."""
        core = sorted(os.sched_getaffinity(0))[NAMES.index(name)]
        return [*super().prefix_of(name), "taskset", "-c", str(core)]

    def before_start(self, daemon: DaemonProcess) -> None:
        """Configure a daemon."""
        super().before_start(daemon)
        daemon.options = ["--programs", "members"]


class Contest:
    """The commands of the three contestants, typed on the laptop."""

    def __init__(self, cluster: LocalCluster, network: OneCoreMachines, ssh: str) -> None:
        self._cluster = cluster
        self._network = network
        self._ssh = ssh
        self._laptop, self._desk = cluster.daemons.values()
        self._project = cluster.directory
        self._greedw = f"{sys.executable} -m greedw_cli --state-dir {self._laptop.state_dir}"

    def start(self) -> Rows:
        """Measure the time until the first line of a small PyTorch script runs."""
        self._enter("small", "import time\nprint(time.time())\nraise SystemExit\nimport torch\n")

        def delay_s(line: str) -> float:
            started_s = time.time()
            return float(self._run(line)) - started_s

        lines = self._local(), self._copied(self._local()), self._submitted("desk")
        cells = (spread([delay_s(line) for _ in range(REPEATS)], "s") for line in lines)
        yield ["start of a small project", *cells]

    def data(self, files: int) -> Rows:
        """Submit a large project, and submit it again after edits of its script."""
        self._enter("large", "")
        for number in range(files):
            path = self._project / "data" / f"class-{number % 100}" / f"image-{number}.bin"
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(os.urandom(DATA_BYTES // files))
        lines = self._copied(self._local()), self._submitted("desk")
        for title, repeats in ("first run", 1), ("after an edit", REPEATS):
            costs: list[list[Cost]] = [[] for _ in lines]
            for number in range(repeats):
                (self._project / "train.py").write_text(f"print({title!r}, {number})\n")
                for found, line in zip(costs, lines, strict=True):
                    found.append(self._cost(line))
            yield [f"2 GB in {files:,} files, {title}", "", *map(cost_text, costs)]

    def result(self) -> Rows:
        """Run a script that writes a large file, and then two that write nothing."""
        write = f"for _ in range({RESULT_BYTES // 10**7}): file.write(os.urandom(10**7))"
        scripts = {
            "a run with a result of 5 GB": f"import os\nfile = open('model', 'wb')\n{write}\n",
            "the run after it": "print(1)\n",
            "the next one": "print(2)\n",
        }
        rows = {title: [title, ""] for title in scripts}
        for line in (self._copied(self._local()), self._submitted("desk")):
            self._enter("result", "")
            for title, script in scripts.items():
                (self._project / "train.py").write_text(script)
                rows[title].append(cost_text([self._cost(line)]))
        yield from rows.values()

    def sweep(self, contender: str) -> Cell:
        """Time six trainings, until all their files are on the laptop."""
        arguments = [f"{seed} {EPOCHS}" for seed in SEEDS]
        own, other = (" && ".join(map(self._local, arguments[n::2])) for n in range(2))
        beside = shlex.join([*self._network.prefix_of("desk"), "sh", "-c", other])
        detached = " && ".join(self._submitted("any --detach", one) for one in arguments)
        lines = {
            "python": f"{own} && {other}",
            SIDE_BY_SIDE: f"({beside}) & {own} && wait $!",
            "ssh": f"({self._copied(other)}) & {own} && wait $!",
            "greedw": detached,
        }
        return self._sweep_cell(lines[contender])

    def queue(self, count: int) -> Rows:
        """Queue many runs of a project of 10 MB behind a running one."""
        self._enter("queue", f"import time\ntime.sleep({TIMEOUT_S})\n")
        (self._project / "data.bin").write_bytes(os.urandom(10**7))
        self._run(self._submitted("desk --detach"))
        self._cluster.wait_for(lambda: self._processes() == 2, TIMEOUT_S, "the first run")
        before = self._stored_bytes()
        for seed in range(count):
            self._run(self._submitted("desk --detach", str(seed)))
        megabytes = (self._stored_bytes() - before) / 1e6
        cell = f"{self._processes() - 2} processes, {megabytes:.1f} MB"
        yield [f"{count} queued runs of 10 MB add", "", "", cell]

    def _cost(self, line: str) -> Cost:
        sent, written = sent_bytes(self._laptop.pid), written_bytes()
        started_s = time.monotonic()
        self._run(line)
        total_s = time.monotonic() - started_s
        return Cost(total_s, sent_bytes(self._laptop.pid) - sent, written_bytes() - written)

    def _sweep_cell(self, line: str) -> Cell:
        digits = load_digits("").train
        self._enter("sweep", (Path(__file__).parent / "models" / "seeded_loop.py").read_text())
        np.savez(self._project / "digits.npz", images=digits.images, labels=digits.labels)
        started_s = time.monotonic()
        for run in self._run(line).split():
            self._wait_for_end(run)
        total_s = time.monotonic() - started_s
        loss = float(np.mean([np.load(self._project / f"loss-{seed}.npy") for seed in SEEDS]))
        end = Point(len(SEEDS), total_s, loss)
        return Cell("finished", total_s, held_out=[end], commit=current_commit())

    def _enter(self, name: str, script: str) -> None:
        self._project = self._cluster.directory / name
        for directory in (self._project, f"{self._project}-copy"):
            shutil.rmtree(directory, ignore_errors=True)
        self._project.mkdir()
        (self._project / "train.py").write_text(script)

    def _local(self, arguments: str = "") -> str:
        return f"OMP_NUM_THREADS=1 {sys.executable} train.py {arguments}"

    def _copied(self, line: str) -> str:
        host, copy = self._network.host("desk"), '"$PWD-copy/"'
        rsync = f"rsync -a -e {shlex.quote(self._ssh)}"
        command = f"{self._ssh} {host} cd {copy} {shlex.quote(f'&& {line}')}"
        return f"{rsync} ./ {host}:{copy} && {command} && {rsync} {host}:{copy} ./"

    def _submitted(self, options: str, arguments: str = "") -> str:
        return f"{self._greedw} run --on {options} train.py {arguments}"

    def _run(self, line: str) -> str:
        command = [*self._network.prefix_of("laptop"), "sh", "-c", line]
        done = subprocess.run(  # noqa: S603 - the commands above
            command, cwd=self._project, capture_output=True, timeout=TIMEOUT_S, check=False
        )
        if done.returncode:
            raise DaemonError(f"{line} has failed: {os.fsdecode(done.stderr)}")
        return os.fsdecode(done.stdout)

    def _wait_for_end(self, name: str) -> None:
        def has_ended() -> bool:
            run = read_sent_run(self._laptop.state_dir, name)
            return run is not None and run.phase is SentPhase.ENDED

        self._cluster.wait_for(has_ended, TIMEOUT_S, f"the end of {name}")

    def _processes(self) -> int:
        daemons = (psutil.Process(daemon.pid) for daemon in (self._laptop, self._desk))
        return sum(len(daemon.children(recursive=True)) for daemon in daemons)

    def _stored_bytes(self) -> int:
        paths = (path for one in (self._laptop, self._desk) for path in one.state_dir.rglob("*"))
        return sum(512 * path.lstat().st_blocks for path in paths)


@contextmanager
def ssh_server(network: OneCoreMachines) -> Generator[str]:
    """Run an SSH server on the desk with a new key, and yield the client's command."""
    with tempfile.TemporaryDirectory() as directory:
        key = f"{directory}/key"
        run_command("ssh-keygen", "-qt", "ed25519", "-N", "", "-f", key)
        known = Path(directory, "known")
        known.write_text(f"{network.host('desk')} {Path(f'{key}.pub').read_text()}")
        Path("/run/sshd").mkdir(exist_ok=True)
        settings = f"AuthorizedKeysFile={key}.pub", "StrictModes=no", "PidFile=none", "UsePAM=yes"
        options = "-D", "-f", os.devnull, "-h", key, *(f"-o{one}" for one in settings)
        with subprocess.Popen([*network.prefix_of("desk"), "/usr/sbin/sshd", *options]) as server:  # noqa: S603
            try:
                yield f"ssh -F {os.devnull} -i {key} -oBatchMode=yes -oUserKnownHostsFile={known}"
            finally:
                server.terminate()


@contextmanager
def new_contest() -> Generator[Contest]:
    """Create the two machines, with their daemons and an SSH server."""
    network = OneCoreMachines(NAMES)
    with LocalCluster(NAMES, network=network) as cluster, ssh_server(network) as ssh:
        cluster.start()
        cluster.form()
        yield Contest(cluster, network, ssh)


def time_sweep(contender: str) -> Cell:
    """Run a contender's sweep on new machines. A failed command gives a failed cell."""
    with new_contest() as contest:
        try:
            return contest.sweep(contender)
        except DaemonError as error:
            return Cell("failed", error=str(error), commit=current_commit())


def measure(options: argparse.Namespace) -> list[list[str]]:
    """Return the rows of the chosen parts."""
    with new_contest() as contest:
        parts: dict[str, Callable[[], Rows]] = {
            "start": contest.start,
            "data": lambda: contest.data(FILES),
            "files": lambda: contest.data(10 * FILES),
            "result": contest.result,
            "queue": lambda: contest.queue(options.queued),
        }
        return [row for name in options.only or parts for row in parts[name]()]


def main() -> int:
    """Run the benchmark and print the table."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parts = "start", "data", "files", "result", "queue"
    parser.add_argument("--only", nargs="+", choices=parts)
    parser.add_argument("--queued", type=int, default=200)
    try:
        rows = measure(parser.parse_args())
    except (DaemonError, OSError) as error:
        return failed(error)
    sys.stdout.write(table(("", "`python`", "rsync and ssh", "greedw"), rows))
    return 0


if __name__ == "__main__":
    sys.exit(main())
