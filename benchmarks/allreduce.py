"""Compare greedw's all-reduce with other implementations on emulated networks.

    python benchmarks/allreduce.py homogeneous8 one_slow8 --peer-python peers/bin/python
    python benchmarks/allreduce.py --bytes 6.65MB --peers gloo --output result

Needs root and iproute2. Each topology (a name or a lab profile; by default all in
benchmarks/network/topology.py) is set up once, with one daemon per node. Once the cluster has
measured its links, the programs run in alternating blocks: greedw, gloo, Open MPI, greedw, ... A
block has a few repetitions of each size. Writes OUTPUT.json, OUTPUT.md and, if matplotlib is
installed, OUTPUT.svg. benchmarks/README.md describes the method.
"""

import argparse
import contextlib
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final

import msgspec

from greedw_cli.measuring.bench_train import machine_info
from greedw_p2p.errors import DaemonError
from network import machine, peers, results
from network.bed import Bed, check_requirements, prepare_process
from network.cluster import BedCluster, CommandError
from network.programs import choose, limit_s, print_progress, run_greedw
from network.results import GREEDW, Case, GreedwMetrics, Memory, Run, Spread
from network.topology import BUNDLED, Topology, TopologyError, bound, load
from report import output_path

PLOT: Final = Path(__file__).parent / "plot.py"
BYTES: Final = ("0.8MB", "6.65MB", "100MB")
LARGE_BYTES: Final = 50_000_000
"""Minimum size that uses ``--large-repetitions``."""

BLOCKS: Final = 4
LARGE_BLOCKS: Final = 2
"""Fewer blocks for large sizes, because each block of greedw has three warm-up rounds."""

LINKS_S: Final = 60.0
"""Maximum wait for link measurements before a block."""


class Bench:
    """The measurements on one running topology and its cluster."""

    def __init__(
        self,
        bed: Bed,
        cluster: BedCluster,
        options: argparse.Namespace,
        failures: dict[str, str],
    ) -> None:
        """Store the setup. A program that fails is recorded in ``failures`` and then skipped."""
        self._failures = failures
        self._bed = bed
        self._cluster = cluster
        self._options = options
        self._times: dict[tuple[int, str], list[float]] = {}
        self._own: dict[int, GreedwMetrics] = {}
        self._memory: dict[int, Memory] = {}
        self._watch: machine.MemoryWatch | None = None

    def run(self, programs: Sequence[str]) -> list[Case]:
        """Run all blocks and return the results for each size."""
        if GREEDW in programs:
            self._watch = machine.MemoryWatch(self._bed.node_count, self._cluster.processes)
        working = list(programs)
        for block in range(self._options.blocks):
            work = self._repetitions(block)
            for program in list(working) if work else ():
                begin_s = time.monotonic()
                try:
                    self._run(program, work)
                except (CommandError, DaemonError, peers.PeerError) as error:
                    working.remove(program)
                    record_failure(self._failures, program, self._bed.topology, error)
                    if program == GREEDW:  # its job might keep running and disturb the others
                        self._cluster.close()
                else:
                    self._print_block(block, program, work, time.monotonic() - begin_s)
        return [self._case(nbytes, programs) for nbytes in self._options.bytes]

    def _run(self, program: str, work: Mapping[int, int]) -> None:
        if program == GREEDW:
            self._run_greedw(work)
        else:
            self._run_peer(program, work)

    def _repetitions(self, block: int) -> dict[int, int]:
        """Return the number of repetitions of each size in a block."""
        options = self._options
        parts: dict[int, int] = {}
        for nbytes in options.bytes:
            is_large = nbytes >= LARGE_BYTES
            repetitions = options.large_repetitions if is_large else options.repetitions
            blocks = min(options.blocks, LARGE_BLOCKS) if is_large else options.blocks
            shares = results.split(repetitions, blocks)
            if block < blocks and shares[block]:
                parts[nbytes] = shares[block]
        return parts

    def _run_peer(self, name: str, work: Mapping[int, int]) -> None:
        timeout_s = limit_s(self._bed.topology, work)
        times = peers.measure(name, self._bed, self._options.peer_python, work, timeout_s)
        for nbytes, seconds in times.items():
            self._times.setdefault((nbytes, name), []).extend(seconds)

    def _run_greedw(self, work: Mapping[int, int]) -> None:
        assert self._watch is not None
        self._cluster.settle(LINKS_S)
        for nbytes, rounds in work.items():
            timeout_s = limit_s(self._bed.topology, {nbytes: rounds})
            with self._watch if nbytes >= LARGE_BYTES else contextlib.nullcontext():
                block = run_greedw(self._cluster, nbytes, rounds, self._options.plan, timeout_s)
            self._times.setdefault((nbytes, GREEDW), []).extend(block.times_s)
            self._own[nbytes] = block.own
            if nbytes >= LARGE_BYTES:
                self._memory[nbytes] = self._watch.peak()

    def _case(self, nbytes: int, programs: Sequence[str]) -> Case:
        topology = self._bed.topology
        least = bound(topology, nbytes)
        return Case(
            topology=topology.name,
            about=topology.about,
            nodes=self._bed.node_count,
            nbytes=nbytes,
            bound_s=least.seconds,
            bound_reason=least.reason,
            programs={
                name: Spread.of(times)
                for name in programs
                if (times := self._times.get((nbytes, name)))
            },
            own=self._own.get(nbytes),
            memory=self._memory.get(nbytes),
        )

    def _print_block(
        self, block: int, program: str, work: Mapping[int, int], took_s: float
    ) -> None:
        words: list[str] = []
        for nbytes, repetitions in work.items():
            times = self._times[nbytes, program][-repetitions:]
            least_s = bound(self._bed.topology, nbytes).seconds
            seconds = " ".join(f"{seconds:.4g}" for seconds in times)
            ratio = f" ({min(times) / least_s:.2f}x)" if least_s else ""
            words.append(f"{results.megabytes(nbytes)}: {seconds}{ratio}")
        where = f"{self._bed.topology.name}, block {block + 1}, {program}"
        print_progress(f"{where} in {took_s:.0f} s: {'; '.join(words)}")


def record_failure(
    failures: dict[str, str], program: str, topology: Topology, error: Exception
) -> None:
    """Record and print why a program failed on a topology."""
    hint = error.hint if isinstance(error, DaemonError) else ""
    print_progress("\n".join(filter(None, [f"{topology.name}, {program} failed: {error}", hint])))
    failures[f"{program} on {topology.name}"] = str(error).partition("\n")[0].rstrip(":")


def measure(
    topology: Topology,
    programs: Sequence[str],
    options: argparse.Namespace,
    failures: dict[str, str],
) -> list[Case]:
    """Set up a topology, with a cluster if greedw takes part, and measure all programs."""
    print_progress(f"{topology.name}: {topology.about}")
    working = list(programs)
    with Bed(topology) as bed, BedCluster(bed, encrypts=options.encrypted) as cluster:
        if GREEDW in working:
            try:
                form(topology, cluster)
            except (CommandError, DaemonError) as error:
                working.remove(GREEDW)
                record_failure(failures, GREEDW, topology, error)
                cluster.close()
        return Bench(bed, cluster, options, failures).run(working)


def form(topology: Topology, cluster: BedCluster) -> None:
    """Form the cluster and print how many of its links are measured."""
    quiet_s = cluster.form(LINKS_S)
    topology_info = cluster.topology()
    links = f"{topology_info['links_known']} of {topology_info['links_wanted']} links measured"
    print_progress(f"{topology.name}: {links}, stable after {quiet_s:.0f} s")


def write(run: Run, output: Path) -> None:
    """Write the results so far as JSON and Markdown."""
    text = msgspec.json.format(msgspec.json.encode(run), indent=1)
    output.with_suffix(".json").write_bytes(text + b"\n")
    output.with_suffix(".md").write_text(results.markdown(run), encoding="utf-8")


def draw(output: Path, pythons: Sequence[str]) -> None:
    """Plot the results with the first interpreter that has matplotlib."""
    files = [str(output.with_suffix(suffix)) for suffix in (".json", ".svg")]
    reason = ""
    for python in pythons:
        command = [python, str(PLOT), *files]
        done = subprocess.run(command, capture_output=True, text=True, check=False)  # noqa: S603
        if done.returncode == 0:
            print_progress(f"wrote {files[1]}")
            return
        reason = done.stderr.strip().rpartition("\n")[2]
    print_progress(f"no plot, because matplotlib is missing or failed: {reason}")


def parse() -> argparse.Namespace:
    """Parse the command line."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("topologies", nargs="*", default=list(BUNDLED), metavar="TOPOLOGY")
    parser.add_argument("--bytes", nargs="+", default=list(BYTES), metavar="SIZE")
    parser.add_argument("--repetitions", type=int, default=7)
    parser.add_argument(
        "--large-repetitions", type=int, default=3, help="for 50 MB and more (default: %(default)s)"
    )
    parser.add_argument("--blocks", type=int, default=BLOCKS)
    parser.add_argument("--peers", default=f"{GREEDW},gloo,openmpi", help="programs to compare")
    parser.add_argument("--peer-python", default=sys.executable, metavar="PYTHON")
    parser.add_argument("--plan", default="auto", help="greedw's (default: %(default)s)")
    parser.add_argument(
        "--encrypted", action="store_true", help="run greedw over TLS, as between real machines"
    )
    parser.add_argument("--output", type=output_path, default=Path("allreduce"))
    options = parser.parse_args()
    try:
        options.bytes = [results.parse_bytes(text) for text in options.bytes]
    except ValueError as error:
        parser.error(f"--bytes: {error}")
    options.peers = options.peers.split(",")
    if unknown := [name for name in options.peers if name not in (GREEDW, *peers.NAMES)]:
        known = ", ".join((GREEDW, *peers.NAMES))
        parser.error(f"--peers: unknown program {unknown[0]}; choose from {known}")
    if min(options.repetitions, options.large_repetitions, options.blocks) < 1:
        parser.error("repetitions and blocks must be at least 1")
    return options


def main() -> int:
    """Run the benchmark and write the results."""
    options = parse()
    prepare_process()
    try:
        check_requirements()
        topologies = [load(name) for name in options.topologies]
        programs, missing = choose(options.peers, options.peer_python)
        cases: list[Case] = []
        failures: dict[str, str] = {}
        counts = f"{options.repetitions} repetitions ({options.large_repetitions} from 50 MB on)"
        where, counts = machine_info(), f"{counts} in {options.blocks} blocks"
        if options.encrypted:
            counts += ", greedw over TLS"
        run = Run(where, counts, cases, missing, failures)
        for topology in topologies:
            cases += measure(topology, programs, options, failures)
            write(run, options.output)
    except (TopologyError, DaemonError) as error:
        sys.stderr.write(f"allreduce: {error}\n")
        return 1
    except KeyboardInterrupt:
        return 130
    sys.stdout.write(results.markdown(run))
    draw(options.output, [sys.executable, options.peer_python])
    return 1 if failures else 0


if __name__ == "__main__":
    sys.exit(main())
