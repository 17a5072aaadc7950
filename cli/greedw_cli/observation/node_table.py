"""The sortable member table of ``greedw top`` and ``greedw status -v``."""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from itertools import accumulate
from typing import Final

from rich.table import Table
from rich.text import Text

from greedw_cli import formatting
from greedw_p2p.cluster.node.status import MemberStatus
from greedw_p2p.sizes import format_size


@dataclass(frozen=True, slots=True)
class Column:
    """A table column. ``key`` is the letter of its title that sorts by it in ``top``."""

    title: str
    key: str
    cell: Callable[[MemberStatus], str]
    sort_key: Callable[[MemberStatus], float | str]
    """Sort key. By default numbers sort in descending order and text in ascending order."""

    @property
    def is_numeric(self) -> bool:
        """Whether the column is numeric, and so right-aligned and sorted in descending order."""
        return self.title not in {"node", "state", "address"}


def _state(member: MemberStatus) -> str:
    word = member.state if member.state != "alive" else "leader" if member.is_leader else "alive"
    if member.left_out:
        word += ", excluded"
    elif member.is_standby:
        word += ", standby"
    elif member.state == "alive" and not member.can_compute:
        word += f", {formatting.plural(member.behind, 'entry')} behind"
    return f"{word}, outbound only" if member.dials_only else word


def _last_seen_text(member: MemberStatus) -> str:
    if member.is_self:
        return "local"
    return "never" if member.heard_ms is None else formatting.ago(member.heard_ms)


def _last_seen_ms(member: MemberStatus) -> float:
    if member.is_self:
        return -1.0
    return float("inf") if member.heard_ms is None else member.heard_ms


COLUMNS: Final = (
    Column("node", "n", lambda m: m.name, lambda m: m.name),
    Column("state", "s", _state, _state),
    Column("share", "h", lambda m: str(m.share), lambda m: m.share),
    Column("compute", "c", lambda m: formatting.millis(m.compute_ms), lambda m: m.compute_ms),
    Column("transfer", "t", lambda m: formatting.millis(m.transfer_ms), lambda m: m.transfer_ms),
    Column("wait", "w", lambda m: formatting.millis(m.wait_ms), lambda m: m.wait_ms),
    Column("sent", "e", lambda m: format_size(m.sent_bytes), lambda m: m.sent_bytes),
    Column("allowed", "d", lambda m: f"{m.allowed_percent} %", lambda m: m.allowed_percent),
    Column("heartbeat", "r", _last_seen_text, _last_seen_ms),
    Column("address", "a", lambda m: m.address, lambda m: m.address),
)
_GAP: Final = 2
BY_KEY: Final = {column.key: column for column in COLUMNS}

assert len(BY_KEY) == len(COLUMNS)
assert all(column.key in column.title for column in COLUMNS)


def sort_members(
    members: Iterable[MemberStatus], by: Column, *, is_reversed: bool = False
) -> list[MemberStatus]:
    """Return the members sorted by a column, with ties broken by name."""
    named = sorted(members, key=lambda member: member.name)
    return sorted(named, key=by.sort_key, reverse=by.is_numeric != is_reversed)


def node_table(
    members: Sequence[MemberStatus], *, shows_keys: bool = False, width: int | None = None
) -> Table:
    """Return the member table in the given order, optionally with sort keys underlined.

    Trailing columns that do not fit in ``width`` are dropped, because a truncated number would be
    misleading.
    """
    columns = _columns_that_fit(members, width)
    table = Table(box=None, pad_edge=False, padding=(0, _GAP, 0, 0), header_style="bold")
    for column in columns:
        title = Text(column.title)
        if shows_keys:
            at = column.title.index(column.key)
            title.stylize("underline", at, at + 1)
        table.add_column(title, justify="right" if column.is_numeric else "left", no_wrap=True)
    for member in members:
        table.add_row(*(Text(column.cell(member)) for column in columns))
    return table


def _columns_that_fit(members: Sequence[MemberStatus], width: int | None) -> Sequence[Column]:
    """Return the leading columns that fit in ``width``."""
    if width is None:
        return COLUMNS
    widths = [max(len(column.title), *(len(column.cell(m)) for m in members)) for column in COLUMNS]
    ends = accumulate(each + _GAP for each in widths)
    return [column for column, end in zip(COLUMNS, ends, strict=True) if end - _GAP <= width]
