"""The placement that greedw has recommended, and the check that the ranks have followed it."""

from collections.abc import Sequence
from dataclasses import replace

from contest.cells import Results
from contest.contention import Pass
from contest.rows import Row
from network.cluster import CommandError, node_name


def with_recommended_placement(results: Results, row: Row) -> Row:
    """Return the row with the placement that its stored cell of ``--ranks all`` recommends.

    Raises:
        CommandError: that cell is missing, or has no recommendation.
    """
    cell = results.load(row, "ranks")
    if cell is None or cell.outcome != "finished":
        raise CommandError(
            f"the row {row.name} has no finished cell of --ranks all; add ranks to --contenders"
        )
    if not cell.recommended:
        raise CommandError(
            f"greedw has recommended no placement; see {results.directory(row, 'ranks')}. "
            "It needs about 8 steps to measure the devices, so a short run needs a larger --length"
        )
    names = map(node_name, range(len(row.speeds)))
    return replace(row, chosen_placement=tuple(cell.recommended.get(name, 0) for name in names))


def check_passes(row: Row, logs: Sequence[Sequence[Pass]]) -> None:
    """Check that each machine's emulated GPU has computed exactly the passes of its ranks.

    One variable holds a GPU's speed and its log, so a rank with another machine's speed also
    writes to that machine's log.

    Raises:
        CommandError: a log has too many or too few passes.
    """
    found = [len(log) for log in logs]
    expected = [ranks * row.steps for ranks in row.placement]
    if found != expected:
        raise CommandError(
            f"the emulated GPUs have computed {found} passes instead of {expected}; "
            "check that each rank gets its own machine's setting for models/emulated_gpu.py"
        )
