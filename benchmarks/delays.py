"""Time all-reduces between two sites with a one-way delay of 5, 20 and 50 ms.

    python benchmarks/delays.py
    python benchmarks/delays.py --delays-ms 20 --peers greedw,gloo --peer-python PYTHON

Needs root, iproute2 and /dev/net/tun. The network is two_sites8, with ``relay.py`` between the
sites. The relay delays every frame and limits the bandwidth, so TCP sees the round trips of a long
path. The goal is 1.3 times (bound + two delays): one site's data must reach the other, and a sum
must come back.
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
from network.bed import Bed, check_requirements, prepare_process
from network.cluster import BedCluster, CommandError
from network.programs import choose, limit_s, print_progress, run_greedw
from network.results import GREEDW, Spread
from network.topology import Topology, TopologyError, bound, load
from report import failed, output_path, spread, table

DELAYS_MS: Final = (5.0, 20.0, 50.0)
CROSSINGS: Final = 2
GOAL: Final = 1.3
LINKS_S: Final = 60.0


class DelayResult(msgspec.Struct, frozen=True):
    """Times of all programs at one delay."""

    delay_ms: float
    nbytes: int
    bound_s: float
    least_s: float
    """The bound plus two one-way delays."""

    programs: dict[str, Spread]
    predicted_s: float | None


def measure(
    topology: Topology, delay_ms: float, programs: Sequence[str], options: argparse.Namespace
) -> DelayResult:
    """Set up the network with one delay and run the programs in alternating blocks."""
    delay_s, nbytes = delay_ms / 1000, options.bytes
    times: dict[str, list[float]] = {name: [] for name in programs}
    predicted_s: float | None = None
    with Bed(topology, delay_s=delay_s) as bed, BedCluster(bed) as cluster:
        if GREEDW in programs:
            cluster.form(LINKS_S)
        for share in filter(None, results.split(options.repetitions, options.blocks)):
            for name in programs:
                work = {nbytes: share}
                timeout_s = limit_s(topology, work)
                if name == GREEDW:
                    block = run_greedw(cluster, nbytes, share, options.plan, timeout_s)
                    predicted_s = block.own.predicted_s
                    seconds = block.times_s
                else:
                    seconds = peers.measure(name, bed, options.peer_python, work, timeout_s)[nbytes]
                times[name] += seconds
                print_progress(
                    f"{delay_ms:g} ms, {name}: " + " ".join(f"{each:.4g}" for each in seconds)
                )
    bound_s = bound(topology, nbytes).seconds
    spreads = {name: Spread.of(seconds) for name, seconds in times.items()}
    least_s = bound_s + CROSSINGS * delay_s
    return DelayResult(delay_ms, nbytes, bound_s, least_s, spreads, predicted_s)


def markdown(measured: Sequence[DelayResult], programs: Sequence[str]) -> str:
    """Return a table of the times, divided by the bound plus the delays."""
    head = ["one-way delay", "size", "bound + delays", *programs, "predicted / measured"]
    rows: list[list[str]] = []
    missed: list[str] = []
    for each in measured:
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
    """Parse the command line."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--topology", default="two_sites8", help="a topology with two sites")
    parser.add_argument("--delays-ms", nargs="+", type=float, default=list(DELAYS_MS))
    parser.add_argument("--bytes", default="6.65MB", metavar="SIZE")
    parser.add_argument("--repetitions", type=int, default=7)
    parser.add_argument(
        "--blocks",
        type=int,
        default=1,
        help=(
            "blocks per program; the first rounds of each are slow while TCP's window grows "
            "(default: %(default)s)"
        ),
    )
    parser.add_argument("--peers", default=GREEDW, help="programs to compare: greedw,gloo,openmpi")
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
        parser.error("--delays-ms: delays must be positive; allreduce.py measures without delay")
    return options


def main() -> int:
    """Measure at each delay, and print and write the results."""
    options = parse()
    prepare_process()
    measured: list[DelayResult] = []
    try:
        check_requirements()
        topology = load(options.topology)
        programs, _ = choose(options.peers.split(","), options.peer_python)
        measured.extend(measure(topology, delay, programs, options) for delay in options.delays_ms)
    except (TopologyError, CommandError, DaemonError, peers.PeerError) as error:
        return failed(error)
    except KeyboardInterrupt:
        return 130
    document = markdown(measured, programs)
    sys.stdout.write(document)
    text = msgspec.json.encode({"schema": 1, "machine": machine_info(), "delays": measured})
    options.output.with_suffix(".json").write_bytes(msgspec.json.format(text, indent=1) + b"\n")
    options.output.with_suffix(".md").write_text(document, encoding="utf-8")
    return 0


if __name__ == "__main__":
    sys.exit(main())
