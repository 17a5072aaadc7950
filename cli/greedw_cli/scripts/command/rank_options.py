"""The options of ``greedw run --ranks``, which a launcher such as torchrun also implies."""

# Only recent releases of typer have the successors of an option's ``min`` and ``max``.
# pyright: reportDeprecated=false

from collections.abc import Mapping
from typing import Annotated, Final, NamedTuple

import typer

from greedw_cli.console import print_stderr
from greedw_cli.scripts.rank_start.launch_commands import parse_launcher
from greedw_cli.scripts.rank_start.orders import LAUNCHER_MARK
from greedw_p2p.cluster.ranks.records import WORLD_SIZE_MAX, RankOptions
from greedw_p2p.limits import NAME_CHARS_MAX

_PANEL: Final = "Scripts for torchrun or Accelerate"
_ALL: Final = "all"
_EXAMPLE: Final = "desk=2,laptop=1"
_RESTARTS_MAX: Final = 1000
_SHARED_OPTIONS: Final = ("fastest", "without")

Ranks = Annotated[
    str | None,
    typer.Option(
        metavar="N|all|NAME=N,...",
        show_default=False,
        rich_help_panel=_PANEL,
        description=(
            "Run the script's own loop as torchrun would: as N ranks that are placed by speed, "
            "once per device, or as in desk=2,laptop=1."
        ),
    ),
]
MinRanks = Annotated[
    int,
    typer.Option(
        metavar="N",
        ge=0,
        le=WORLD_SIZE_MAX,
        show_default=False,
        rich_help_panel=_PANEL,
        description="With --ranks: let a DDP script continue without dead ranks, while N are left.",
    ),
]
MaxRestarts = Annotated[
    int,
    typer.Option(
        metavar="N",
        ge=0,
        le=_RESTARTS_MAX,
        show_default=False,
        description=(
            "With --ranks: start all ranks again after a failure, at most N times. Otherwise, "
            "with --on: start the command again after it was killed."
        ),
    ),
]


class RankLaunch(NamedTuple):
    """A command without its launcher, and the launcher's variables as ``NAME=VALUE``."""

    words: list[str]
    options: RankOptions | None = None
    variables: tuple[str, ...] = ()


def rank_launch(
    words: list[str],
    ranks: str | None,
    ranks_min: int,
    restarts_max: int,
    others: Mapping[str, object],
) -> RankLaunch:
    """Combine greedw's options with those of a launcher; raises typer.BadParameter."""
    try:
        launcher = parse_launcher(words)
    except ValueError as error:
        raise typer.BadParameter(str(error), param_hint="COMMAND") from error
    variables: tuple[str, ...] = ()
    if launcher is not None:
        words, restarts_max = list(launcher.words), restarts_max or launcher.restarts_max
        ranks = str(launcher.ranks or _ALL) if ranks is None else ranks
        variables = LAUNCHER_MARK, *map("=".join, launcher.variables.items())
        for note in launcher.notes:
            print_stderr(f"note: {note}")
    if ranks is None:
        if ranks_min or restarts_max:
            flag = "--min-ranks" if ranks_min else "--max-restarts"
            modes = "--ranks" if ranks_min else "--ranks or --on"
            raise typer.BadParameter(f"applies only with {modes}", param_hint=flag)
        return RankLaunch(words)
    if name := next((n for n, value in others.items() if value and n not in _SHARED_OPTIONS), ""):
        flag = f"--{name.replace('_', '-')}"
        raise typer.BadParameter("does not apply to ranks", param_hint=flag)
    counts = _counts_by_name(ranks) if "=" in ranks else ()
    count = _count(str(sum(number for _, number in counts)) if counts else ranks)
    if 0 < count < ranks_min:
        raise typer.BadParameter(f"must be at most {count}", param_hint="--min-ranks")
    restarts_max = min(max(restarts_max, 0), _RESTARTS_MAX)
    options = RankOptions(count, ranks_min, restarts_max, bool(others.get("fastest")), counts)
    return RankLaunch(words, options, variables)


def _counts_by_name(given: str) -> tuple[tuple[str, int], ...]:
    counts: dict[str, int] = {}
    for item in given.split(","):
        name, _, number = (part.strip() for part in item.partition("="))
        if not (0 < len(name) <= NAME_CHARS_MAX and name.isprintable() and number.isdecimal()):
            rule = f"{item!r} is not a name with a number, as in {_EXAMPLE}"
            raise typer.BadParameter(rule, param_hint="--ranks")
        if name in counts:
            raise typer.BadParameter(f"names {name} twice", param_hint="--ranks")
        counts[name] = int(number)
    return tuple((name, count) for name, count in counts.items() if count)


def _count(given: str) -> int:
    if given == _ALL:
        return 0
    if not given.isdecimal() or not 1 <= int(given) <= WORLD_SIZE_MAX:
        rule = (
            f"must be {_ALL}, or a number, or counts by machine such as {_EXAMPLE}, "
            f"with 1 to {WORLD_SIZE_MAX} ranks in total"
        )
        raise typer.BadParameter(rule, param_hint="--ranks")
    return int(given)
