"""Times greedw between two sites with real delay between them: 5, 20 and 50 ms each way.

    python benchmarks/delays.py
    python benchmarks/delays.py --delays-ms 20 --peers greedw,gloo --peer-python PYTHON

The network is two_sites8, whose link between the sites is ``relay.py``: it delays every frame and
keeps the link's rate, so TCP meets the round trips of a long path. Root, iproute2 and /dev/net/tun
are needed. The goal is 1.3 times (bound + the path's delays), which are two: all that one site has
must reach the other one, and a sum must come back.
"""

import argparse
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Final

import msgspec

from greedw_cli.measuring.bench_train import machine_info
from greedw_p2p.errors import DaemonError
from network import peers, results
from network.bed import Bed, prepare_process
from network.cluster import BedCluster, CommandError
from network.commands import BedError, refuse_unless_possible
from network.programs import choose, limit_s, run_greedw, tell
from network.results import GREEDW, Spread
from network.topology import Topology, TopologyError, bound, load
from report import failed, output_path, spread, table

DELAYS_MS: Final = (5.0, 20.0, 50.0)
CROSSINGS: Final = 2
GOAL: Final = 1.3
LINKS_S: Final = 60.0


class Delayed(msgspec.Struct, frozen=True):
    """What the programs took at one delay."""

    delay_ms: float
    nbytes: int
    bound_s: float
    least_s: float
    """The bound and the delays of the path."""

    programs: dict[str, Spread]
    predicted_s: float | None


def measure(
    topology: Topology, delay_ms: float, programs: Sequence[str], options: argparse.Namespace
) -> Delayed:
    """Bring the network up with one delay, and let each program do its repetitions in blocks."""
    delay_s, nbytes = delay_ms / 1000, options.bytes
    times: dict[str, list[float]] = {name: [] for name in programs}
    predicted_s: float | None = None
    with Bed(topology, delay_s=delay_s) as bed, BedCluster(bed) as cluster:
        if GREEDW in programs:
            cluster.form(LINKS_S)
        for share in filter(None, results.split(options.repetitions, options.blocks)):
            for name in programs:
                work = {nbytes: share}
                most_s = limit_s(topology, work)
                if name == GREEDW:
                    block = run_greedw(cluster, nbytes, share, options.plan, most_s)
                    predicted_s = block.own.predicted_s
                    seconds = block.times_s
                else:
                    seconds = peers.measure(name, bed, options.peer_python, work, most_s)[nbytes]
                times[name] += seconds
                tell(f"{delay_ms:g} ms, {name}: " + " ".join(f"{each:.4g}" for each in seconds))
    bound_s = bound(topology, nbytes).seconds
    spreads = {name: Spread.of(seconds) for name, seconds in times.items()}
    least_s = bound_s + CROSSINGS * delay_s
    return Delayed(delay_ms, nbytes, bound_s, least_s, spreads, predicted_s)


def markdown(told: Sequence[Delayed], programs: Sequence[str]) -> str:
    """Return a table: times, and how many times (bound + delays) they are."""
    head = ["one-way delay", "size", "bound + delays", *programs, "predicted / measured"]
    rows: list[list[str]] = []
    missed: list[str] = []
    for each in told:
        cells = [f"{each.delay_ms:g} ms", results.megabytes(each.nbytes), f"{each.least_s:.4g} s"]
        cells += [
            spread(time_s / each.least_s for time_s in each.programs[name].times_s)
            for name in programs
        ]
        own = each.programs.get(GREEDW)
        cells.append(f"{each.predicted_s / own.median_s:.2f}" if own and each.predicted_s else "-")
        rows.append(cells)
        if own and own.median_s > GOAL * each.least_s:
            missed.append(f"\nThe goal of {GOAL} was missed with {each.delay_ms:g} ms.\n")
    return table(head, rows) + "".join(missed)


def parse() -> argparse.Namespace:
    """Read the command line."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--topology", default="two_sites8", help="of two sites")
    parser.add_argument("--delays-ms", nargs="+", type=float, default=list(DELAYS_MS))
    parser.add_argument("--bytes", default="6.65MB", metavar="SIZE")
    parser.add_argument("--repetitions", type=int, default=7)
    parser.add_argument(
        "--blocks",
        type=int,
        default=1,
        help="turns of each program; a job's first rounds are slow, as TCP has to find the path's "
        "rate anew (default: %(default)s)",
    )
    parser.add_argument("--peers", default=GREEDW, help="what runs: greedw,gloo,openmpi")
    parser.add_argument("--peer-python", default=sys.executable, metavar="PYTHON")
    parser.add_argument("--plan", default="auto")
    parser.add_argument("--output", type=output_path, default=Path("delays"))
    options = parser.parse_args()
    try:
        options.bytes = results.parse_bytes(options.bytes)
    except ValueError as error:
        parser.error(f"--bytes: {error}")
    if min(options.repetitions, options.blocks) < 1:
        parser.error("repetitions and blocks must be at least 1")
    if min(options.delays_ms) <= 0:
        parser.error("--delays-ms: each must be above 0; allreduce.py measures without delay")
    return options


def main() -> int:
    """Measure at each delay, print and write."""
    options = parse()
    prepare_process()
    told: list[Delayed] = []
    try:
        refuse_unless_possible()
        topology = load(options.topology)
        programs, _ = choose(options.peers.split(","), options.peer_python)
        told.extend(measure(topology, delay, programs, options) for delay in options.delays_ms)
    except (BedError, TopologyError, CommandError, DaemonError, peers.PeerError) as error:
        return failed(error)
    except KeyboardInterrupt:
        return 130
    document = markdown(told, programs)
    sys.stdout.write(document)
    text = msgspec.json.encode({"schema": 1, "machine": machine_info(), "delays": told})
    options.output.with_suffix(".json").write_bytes(msgspec.json.format(text, indent=1) + b"\n")
    options.output.with_suffix(".md").write_text(document, encoding="utf-8")
    return 0


if __name__ == "__main__":
    sys.exit(main())
