"""Describes the ranks of a run: their machines, and the rank that sets the pace."""

import shlex
from collections import Counter
from collections.abc import Sequence

from greedw_cli import formatting
from greedw_daemon.control.status import DaemonStatus
from greedw_daemon.runs.status import RankDetails


def placement_text(machines: Sequence[str]) -> str:
    """Return a text such as ``3 ranks on a (2) and b``."""
    names = [name if n == 1 else f"{name} ({n})" for name, n in Counter(machines).items()]
    return f"{formatting.plural(len(machines), 'rank')} on {formatting.listing(names)}"


def rank_lines(ranks: RankDetails) -> list[str]:
    """Return the placement, the pace, and the advice that follows from it."""
    if not ranks.machines:
        return []
    lost = f"; lost ranks: {', '.join(map(str, ranks.lost))}" if ranks.lost else ""
    restarts = f"; restarts: {ranks.restarts}" if ranks.restarts else ""
    lines = [placement_text(ranks.machines) + lost + restarts]
    if (slowest := ranks.slowest_rank) is not None:
        lines.append(
            f"rank {slowest} on {ranks.machines[slowest]} is the slowest: the others are idle "
            f"{ranks.idle_percent} % of the time, and communication takes "
            f"{ranks.communication_percent} %"
        )
    if ranks.faster_without:
        options = " ".join(f"--without {shlex.quote(name)}" for name in ranks.faster_without)
        elsewhere = ", on another machine," if ranks.machines[0] in ranks.faster_without else ""
        lines.append(
            f"--ranks all {options}{elsewhere} would train about {ranks.speed_percent / 100:.1f} "
            "times as many samples per second, with a smaller global batch"
        )
    return lines


def runs_with_local_ranks(status: DaemonStatus) -> list[str]:
    """Return the runs that lose a rank if this daemon stops."""
    own = {status.name, *status.secondaries}
    return [
        run.id
        for run in status.runs
        if run.ranks and not run.has_ended and (run.is_local or own & set(run.ranks.machines))
    ]
