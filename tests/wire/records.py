"""Hypothesis strategies for records, derived from their declared fields and bounds."""

from functools import cache
from typing import Any

from hypothesis import strategies as st
from msgspec import inspect as types

from greedw_p2p.config import Config, Member
from greedw_p2p.description.spec import JobSpec
from greedw_p2p.ids import EntryIndex
from greedw_p2p.links.cell import LinkCell
from greedw_p2p.plan.view import View
from greedw_p2p.record import Record
from greedw_p2p.wire.codec import KIND_OF

ALL_TYPES = sorted(KIND_OF, key=lambda kind: KIND_OF[kind])

# Drawing one integer is faster than drawing 32 characters, and most records consist of ids.
_hex_ids = st.integers(0, 2**128 - 1).map("{:032x}".format)


@cache
def strategy_of(kind: type[Record]) -> st.SearchStrategy[Any]:
    return _strategy(types.type_info(kind))


def _strategy(info: types.Type) -> st.SearchStrategy[Any]:  # noqa: PLR0911 - one per type
    match info:
        case types.Metadata(type=inner):
            return _strategy(inner)
        case types.StructType():
            return _struct(info)
        case types.UnionType(types=options):
            return st.one_of([_strategy(option) for option in options])
        case types.VarTupleType(item_type=item):
            return st.lists(_strategy(item), min_size=info.min_length or 0, max_size=2).map(tuple)
        case types.TupleType(item_types=items):
            return st.tuples(*map(_strategy, items))
        case types.EnumType(cls=cls):
            return st.sampled_from(list(cls))
        case _:
            return _scalar(info)


def _scalar(info: types.Type) -> st.SearchStrategy[Any]:  # noqa: PLR0911 - one per type
    match info:
        case types.IntType():
            maximum = info.lt - 1 if info.lt is not None else info.le
            step = info.multiple_of or 1
            return st.integers(info.ge, maximum).map(lambda number: number - number % step)
        case types.FloatType():
            minimum = info.gt if info.gt is not None else info.ge
            return st.floats(
                minimum,
                info.le if info.lt is None else info.lt,
                exclude_min=info.gt is not None,
                exclude_max=info.lt is not None,
                allow_nan=False,
            )
        case types.StrType(pattern=r"^[0-9a-f]{32}\Z"):
            return _hex_ids
        case types.StrType(pattern=str(pattern)):
            return st.from_regex(pattern, fullmatch=True).map(lambda text: text[: info.max_length])
        case types.StrType():
            return st.text(min_size=info.min_length or 0, max_size=min(info.max_length or 9, 9))
        case types.BytesType():
            return st.binary(min_size=info.min_length or 0, max_size=info.max_length)
        case types.BoolType():
            return st.booleans()
        case types.NoneType():
            return st.none()
        case _:
            raise AssertionError(f"no strategy for {info}")


def _struct(info: types.StructType) -> st.SearchStrategy[Any]:
    fields = {field.name: _strategy(field.type) for field in info.fields}
    if info.cls is View:
        nodes = st.sets(_hex_ids, max_size=3)
        fields["members"] = nodes.map(lambda chosen: tuple(sorted(chosen)))
        fields["link_updated_at"] = fields["entry"]
        return st.builds(_view, **fields)
    if info.cls is JobSpec:  # a job has at least one round and cannot start after its last
        fields["first_round"] = st.integers(0, 1)
    if info.cls is Config:
        members = st.lists(
            _strategy(types.type_info(Member)),
            min_size=1,
            max_size=3,
            unique_by=lambda member: member.node,
        )
        fields["members"] = members.map(tuple)
    return st.builds(info.cls, **fields)


def _view(*, links: tuple[LinkCell, ...], link_updated_at: EntryIndex, **others: Any) -> View:
    """Return a view with one ``link_updated_at`` entry per link."""
    return View(links=links, link_updated_at=(link_updated_at,) * len(links), **others)
