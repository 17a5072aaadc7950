"""Describes the ranks of a run: their machines, and the rank that sets the pace."""

from collections import Counter
from collections.abc import Sequence
from typing import Final

from greedw_cli import formatting
from greedw_cli.jobs.sample_shares import shares_text
from greedw_daemon.control.status import DaemonStatus
from greedw_daemon.runs.status import RankDetails, RankDevice
from greedw_p2p.cluster.ranks.placement import option_text
from greedw_p2p.config import is_secondary_name
from greedw_p2p.sizes import format_size

DEVICE_TITLES: Final = ("device", "ranks", "idle", "sends", "memory")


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
    speed = f", at {speed_text(ranks)}" if ranks.steps_per_second else ""
    lines = [placement_text(ranks.machines) + speed + lost + restarts]
    if (slowest := ranks.slowest_rank) is not None:
        name = ranks.machines[slowest]
        count = ranks.machines.count(name)
        subject = f"rank {slowest} on {name} is" if count == 1 else f"the ranks on {name} are"
        lines.append(
            f"{subject} the slowest: the others are idle {ranks.idle_percent} % of the time, and "
            f"communication takes {ranks.communication_percent} %"
        )
    return [*lines, *filter(None, [recommendation(ranks)])]


def closing_lines(ranks: RankDetails, seconds: float) -> list[str]:
    """Return a finished run's time and shares, and then its pace with the advice."""
    placement, *pace = rank_lines(ranks)
    result = f"Finished in {formatting.duration(seconds)} with {placement}."
    if not ranks.lost:  # the steps of a lost rank are not recorded
        # Only the script knows its batches, so the shares follow from the placement.
        subject = "Samples since the last restart" if ranks.restarts else "Samples"
        shares = shares_text(Counter(ranks.machines), subject).removesuffix(".")
        condition = ", if all ranks have equal batches" if len(set(ranks.machines)) > 1 else ""
        result += f" {shares}{condition}."
    details = " ".join(f"{line[0].upper()}{line[1:]}." for line in pace)
    return [result, details] if details else [result]


def device_rows(ranks: RankDetails) -> list[tuple[str, ...]]:
    """Return each device's cells for ``DEVICE_TITLES``. Unknown values are empty."""
    return [
        (
            one.name,
            "lost" if one.is_lost else str(one.ranks),
            "" if one.idle_percent is None else f"{one.idle_percent} %",
            "" if (sent := one.sent_bytes_per_second) is None else f"{format_size(sent)}/s",
            _memory_text(one),
        )
        for one in ranks.devices
    ]


def device_lines(ranks: RankDetails) -> list[str]:
    """Return a table of the devices; empty until their steps are measured."""
    if not ranks.steps_per_second:
        return []
    rows = [DEVICE_TITLES, *device_rows(ranks)]
    first, *widths = (max(map(len, column)) for column in zip(*rows, strict=True))
    return [
        "  ".join([name.ljust(first), *map(str.rjust, cells, widths)]).rstrip()
        for name, *cells in rows
    ]


def _memory_text(device: RankDevice) -> str:
    if device.rank_peak_bytes is None or device.memory_bytes is None:
        return ""
    used = format_size(min(device.ranks * device.rank_peak_bytes, device.memory_bytes))
    return f"{used} of {format_size(device.memory_bytes)}"


def speed_text(ranks: RankDetails) -> str:
    """Return a text such as ``2.5 steps per second``; empty until it is measured."""
    if not (speed := ranks.steps_per_second):
        return ""
    if speed < 1:
        return f"{1 / speed:,.1f} s per step"
    return f"{speed:,.{int(speed < 100)}f} steps per second"


def recommendation(ranks: RankDetails) -> str:
    """Return the option that would train clearly more samples per second, if there is one."""
    counts = dict(ranks.recommended)
    if not counts and ranks.faster_without:  # a run of release 0.4.0
        counts = Counter(name for name in ranks.machines if name not in ranks.faster_without)
    if not counts:
        return ""
    host = next((name for name in counts if not is_secondary_name(name)), "")
    where = "" if ranks.machines[0] in counts else f", started on {host},"
    option = option_text(counts.items())
    if where and not host:  # rank 0 always gets a machine's first GPU
        option, where = f"a run on only {formatting.listing(list(counts))}", ""
    size, before = sum(counts.values()), len(ranks.machines)
    batch = f"a global batch of {size} instead of {before} times the batch of one rank"
    return (
        f"{option}{where} would train about {ranks.speed_percent / 100:.1f} times as many samples "
        f"per second, with {'the same global batch' if size == before else batch}"
    )


def runs_with_local_ranks(status: DaemonStatus) -> list[str]:
    """Return the runs that lose a rank if this daemon stops."""
    own = {status.name, *status.secondaries}
    return [
        run.id
        for run in status.runs
        if run.ranks and not run.has_ended and (run.is_local or own & set(run.ranks.machines))
    ]
