"""The ranks in a PageRank checkpoint, sorted in descending order and formatted as tables."""

import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Final

import numpy as np
from numpy.typing import NDArray

from greedw_daemon.checkpoints.arrays import named_arrays
from greedw_p2p.data.graphs.node_names import name_of
from greedw_p2p.description.spec import JobSpec
from greedw_p2p.loading.registry import state_arrays

_FORMULA: Final = re.compile(r"""[\s"']*[-=+@\t\r\n\uff0b\uff0d\uff1d\uff20]""")
"""The start of a cell that a spreadsheet may evaluate, including the full-width signs.

Spreadsheets may strip leading blanks and quotes first.
"""

_TSV_SEPARATORS: Final = re.compile(r"[\t\r\n]")


@dataclass(frozen=True, slots=True)
class Ranking:
    """Graph nodes by descending rank, with ties ordered by node id. The ranks sum to 1."""

    nodes: NDArray[np.int64]
    ranks: NDArray[np.float64]

    def rows(self, names: Sequence[str], count: int) -> Iterator[tuple[int, float, str]]:
        """Yield id, rank and name of the top ``count`` nodes; names are "" if none are given.

        Raises:
            DataSetError: ``names`` has no entry for a node.
        """
        pairs = zip(self.nodes[:count].tolist(), self.ranks[:count].tolist(), strict=True)
        for node, rank in pairs:
            yield node, rank, name_of(names, node) if names else ""

    def table(self, names: Sequence[str]) -> bytes:
        """Return the ranking as TSV: a header line, then one line per node.

        Names are not altered. Only a name with a tab or a line break is quoted, as in CSV.

        Raises:
            DataSetError: ``names`` has no entry for a node.
        """
        lines = ["node\trank\tname" if names else "node\trank"]
        # repr prints enough digits for the float to round-trip.
        lines += [
            f"{node}\t{rank!r}\t{_tsv_cell(name)}" if names else f"{node}\t{rank!r}"
            for node, rank, name in self.rows(names, len(self.nodes))
        ]
        return ("\n".join(lines) + "\n").encode()

    def csv(self, names: Sequence[str]) -> bytes:
        """Return the ranking as CSV; an apostrophe precedes names that look like formulas.

        Raises:
            DataSetError: ``names`` has no entry for a node.
        """
        lines = ["node,rank,name" if names else "node,rank"]
        lines += [
            f"{node},{rank!r},{_csv_cell(name)}" if names else f"{node},{rank!r}"
            for node, rank, name in self.rows(names, len(self.nodes))
        ]
        text = "\r\n".join(lines) + "\r\n"
        # Excel reads UTF-8 only after a byte order mark, which some other readers do not expect.
        return text.encode("ascii" if text.isascii() else "utf-8-sig")

    def formula_names(self, names: Sequence[str]) -> list[str]:
        """Return the ranked nodes' names that a spreadsheet may evaluate as formulas."""
        rows = self.rows(names, len(self.nodes) if names else 0)
        return [name for _, _, name in rows if _FORMULA.match(name)]


def _tsv_cell(name: str) -> str:
    return _quoted(name) if _TSV_SEPARATORS.search(name) else name


def _csv_cell(name: str) -> str:
    """Always quote: some spreadsheets also split at semicolons, tabs or blanks."""
    return _quoted(f"'{name}" if _FORMULA.match(name) else name)


def _quoted(cell: str) -> str:
    return '"' + cell.replace('"', '""') + '"'


def ranking_of(spec: JobSpec, state: bytearray) -> Ranking:
    """Extract the ranking from a state returned by ``CheckpointStore.load``."""
    arrays = named_arrays(memoryview(state), state_arrays(spec))
    ranks, nodes = arrays["ranks"], arrays["ids"]
    # Nodes are in ascending order, and a stable sort keeps that order among equal ranks.
    order = np.argsort(-ranks, kind="stable")
    return Ranking(nodes[order], ranks[order] / ranks.sum())
