"""Measure how fast a program's data reaches a second machine.

    python benchmarks/data_transfer.py --mbit 100 1000             # needs root

Two daemons are connected by an emulated link with TLS. `greedw train` submits a program that lists
a directory of small pictures, or one large file; the bytes are random. The transfer lasts from the
moment at which the second machine learns of the job until its verified working copy is complete.
The link's bandwidth counts whole Ethernet frames, so TCP can reach 95.6 % of it. The goal is 80 %.

The time before the transfer covers running the program, hashing the files and storing them on the
first machine. Memory is the largest growth of a daemon, and the peak of the command.
"""

import argparse
import itertools
import os
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from greedw_p2p.limits import KIB, MIB
from greedw_p2p.sizes import format_size, parse_size
from network.bed import Bed, prepare_process
from network.cluster import BedCluster, CommandError
from network.commands import BedError
from network.machine import MemoryWatch
from network.peers import clean_environment
from network.topology import QUEUE_MS, Node, Topology
from report import failed, report, table

GOAL: Final = 0.8
LINKS_S: Final = 20.0
START_S: Final = 300.0
POLL_S: Final = 0.02
CLASSES: Final = 100
FETCHED: Final = 'event="data fetched"'

PROGRAM: Final = """
import os, time
import numpy as np

def model():
    return {"weights": np.zeros(6)}

def data():
    assert os.listdir("data")
    return list(np.random.randn(640, 6)), []

def loss(model, batch):
    return ((batch @ model["weights"] - 1) ** 2).mean()

def gradient(model, batch):
    time.sleep(0.01)  # leaves the CPUs to the daemons, as training on a GPU does
    return {"weights": 2 * (batch @ model["weights"] - 1) @ batch}
"""


@dataclass(frozen=True)
class Transfer:
    """The transfer of one data set over one link."""

    files: int
    nbytes: int
    mbit: float
    before_s: float
    transfer_s: float
    daemon_grown_mib: float
    command_mib: float

    @property
    def link_share(self) -> float:
        """The fraction of the link's bandwidth that the files' bytes reached."""
        return 8 * self.nbytes / self.transfer_s / (self.mbit * 1e6)


def main() -> int:
    """Run the benchmark. The exit code is 1 if a transfer misses the goal."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument(
        "--mbit", type=float, nargs="+", default=[100, 1000], help="link bandwidths"
    )
    parser.add_argument("--pictures", type=int, default=50_000, help="0 skips the pictures")
    parser.add_argument("--picture-bytes", type=parse_size, default="10kB")
    parser.add_argument("--file-bytes", type=parse_size, default="2GB", help="0 skips the file")
    parser.add_argument("--json", action="store_true", help="print the results as JSON")
    options = parser.parse_args()
    prepare_process()
    cases = [
        case
        for case in ((options.pictures, options.picture_bytes), (1, options.file_bytes))
        if all(case)
    ]
    try:
        found = [measure(*case, mbit) for case, mbit in itertools.product(cases, options.mbit)]
    except (BedError, CommandError) as error:
        return failed(error)
    code = report(options, "transfers", lambda: found, print_table)
    return code or int(any(transfer.link_share < GOAL for transfer in found))


def measure(files: int, file_bytes: int, mbit: float) -> Transfer:
    """Submit a program with ``files`` files on a new cluster, and time their transfer."""
    topology = Topology("pair", "", (Node(mbit, mbit),) * 2, {}, QUEUE_MS, "reno")
    with Bed(topology) as bed, BedCluster(bed, encrypts=True) as cluster:
        program = write_program(bed.scratch / "program", files, file_bytes)
        cluster.form(LINKS_S)
        receiver, started_s = cluster.daemons[1], time.monotonic()
        line = cluster.command_line(0, "train", str(program), "--epochs", "100000", "--detach")
        with (
            MemoryWatch(2, cluster.processes) as memory,
            subprocess.Popen(  # noqa: S603 - our own interpreter and module
                line, stdout=subprocess.DEVNULL, env=clean_environment()
            ) as command,
        ):
            try:
                known_s = wait_until(receiver.newest_job, START_S, "the job to be submitted")
                limit_s = START_S + 80 * files * file_bytes / (mbit * 1e6)
                ended_s = wait_until(lambda: FETCHED in receiver.log(), limit_s, "the data")
                usage = os.wait4(command.pid, 0)[2]
            finally:
                command.kill()
        times_s = known_s - started_s, ended_s - known_s
        sizes_mib = memory.peak().daemon_grown_mib, usage.ru_maxrss * KIB / MIB
        return Transfer(files, files * file_bytes, mbit, *times_s, *sizes_mib)


def write_program(directory: Path, files: int, file_bytes: int) -> Path:
    """Write the program and its data, and return the main file."""
    for number in range(files):
        path = directory / "data" / f"class-{number % CLASSES}" / f"{number}.png"
        path.parent.mkdir(parents=True, exist_ok=True)
        with path.open("wb") as file:
            file.writelines(
                os.urandom(min(MIB, file_bytes - start)) for start in range(0, file_bytes, MIB)
            )
    (directory / "pictures.py").write_text(PROGRAM, encoding="utf-8")
    os.sync()
    return directory / "pictures.py"


def wait_until(condition: Callable[[], object], limit_s: float, what: str) -> float:
    """Return the time at which a condition became true; raises CommandError after the limit."""
    deadline_s = time.monotonic() + limit_s
    while not condition():
        if time.monotonic() > deadline_s:
            raise CommandError(f"waited more than {limit_s:.0f} s for {what}")
        time.sleep(POLL_S)
    return time.monotonic()


def print_table(found: Sequence[Transfer]) -> None:
    """Print one row per transfer."""
    head = (
        "data",
        "link",
        "before the transfer",
        "transfer",
        "share of the link",
        "daemon's growth",
        "command",
    )
    rows = [
        (
            f"{one.files:,} {'file' if one.files == 1 else 'files'}, {format_size(one.nbytes)}",
            f"{one.mbit:,.0f} Mbit/s",
            f"{one.before_s:.1f} s",
            f"{one.transfer_s:.1f} s",
            f"{100 * one.link_share:.0f} %",
            f"{one.daemon_grown_mib:.0f} MiB",
            f"{one.command_mib:.0f} MiB",
        )
        for one in found
    ]
    sys.stdout.write(table(head, rows))


if __name__ == "__main__":
    sys.exit(main())
