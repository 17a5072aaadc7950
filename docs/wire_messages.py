"""Sphinx extension that appends the fields of all messages to the protocol page.

No existing extension documents msgspec structs with their bounds.
"""

import inspect
from enum import Enum
from typing import TYPE_CHECKING

from msgspec import inspect as types

from greedw_p2p.record import Record
from greedw_p2p.wire.codec import BULK_TYPES, HANDSHAKE_TYPES, KIND_OF, TYPES_WITH_BODY

if TYPE_CHECKING:  # the tests run this without Sphinx
    from sphinx.application import Sphinx

PAGE = "protocol"


def setup(app: "Sphinx") -> dict[str, bool]:
    """Register the hooks. The page is always rebuilt, because it depends on the code."""
    app.connect("source-read", _add_list)
    app.connect("env-get-outdated", lambda *_: [PAGE])
    return {"parallel_read_safe": True}


def _add_list(_: "Sphinx", page: str, source: list[str]) -> None:
    if page == PAGE:
        source[0] += "\n" + message_reference()


def message_reference() -> str:
    """Return the fields of all messages and their nested records, as Markdown."""
    parts: list[str] = ["## Messages, field by field\n"]
    inner: dict[str, types.StructType] = {}
    for message, kind in sorted(KIND_OF.items(), key=lambda item: item[1]):
        body = ", with a body" if message in TYPES_WITH_BODY else ""
        parts.append(f"### {kind} {message.__name__} ({_connection(message)}{body})\n")
        parts.append(_described(_struct(message), inner))
    parts.append("## Records inside messages\n")
    done: set[str] = set()
    while missing := sorted(set(inner) - done):
        for name in missing:
            parts.append(f"### {name}\n")
            parts.append(_described(inner[name], inner))
            done.add(name)
    return "\n".join(parts)


def _connection(message: type[Record]) -> str:
    if message in HANDSHAKE_TYPES:
        return "handshake"
    return "bulk" if message in BULK_TYPES else "control"


def _struct(kind: type[Record]) -> types.StructType:
    info = types.type_info(kind)
    assert isinstance(info, types.StructType)
    return info


def _described(info: types.StructType, inner: dict[str, types.StructType]) -> str:
    assert info.cls.__doc__, f"{info.cls.__name__} needs a docstring"
    text = inspect.cleandoc(info.cls.__doc__).replace("``", "`")
    rows = [
        f"| {number} | `{field.name}` | {_named(field.type, inner)} |"
        for number, field in enumerate(info.fields)
    ]
    return "\n".join([text, "", "| # | field | type |", "| --- | --- | --- |", *rows, ""])


def _named(info: types.Type, inner: dict[str, types.StructType]) -> str:  # noqa: PLR0911
    match info:
        case types.Metadata(type=wrapped):
            return _named(wrapped, inner)
        case types.StructType(cls=cls):
            inner[cls.__name__] = info
            return f"[{cls.__name__}](#{cls.__name__.lower()})"
        case types.VarTupleType(item_type=item):
            return f"array of {_named(item, inner)}{_lengths(info, 'elements')}"
        case types.TupleType(item_types=items):
            return f"({', '.join(_named(item, inner) for item in items)})"
        case types.UnionType(types=options):
            return " or ".join(_named(option, inner) for option in options)
        case types.EnumType(cls=cls):
            return "one of " + ", ".join(_member_named(member) for member in cls)
        case _:
            return _named_scalar(info)


def _member_named(member: Enum) -> str:
    is_text = isinstance(member.value, str)
    return f"`{member.value}`" if is_text else f"{member.value} ({member.name})"


def _named_scalar(info: types.Type) -> str:
    match info:
        case types.StrType(pattern=str(pattern)):
            return "text `" + pattern.removeprefix("^").removesuffix(r"\Z") + "`"
        case types.StrType():
            return f"text{_lengths(info, 'characters')}"
        case types.BytesType():
            return f"bytes{_lengths(info, 'bytes')}"
        case types.IntType():
            most = info.lt - 1 if info.lt is not None else info.le
            return f"integer, {_power(info.ge)} to {_power(most)}"
        case types.FloatType():
            return "float, 64 bits"
        case types.BoolType() | types.NoneType():
            return {types.BoolType: "boolean", types.NoneType: "nil"}[type(info)]
        case _:
            raise AssertionError(f"no name for {info}")


def _lengths(info: types.VarTupleType | types.StrType | types.BytesType, of: str) -> str:
    least, most = info.min_length or 0, info.max_length
    if most is None:
        return f", at least {least} {of}" if least else ""
    return f", {least} to {most:,} {of}" if least != most else f", {most:,} {of}"


def _power(number: int | None) -> str:
    assert number is not None, "every integer of a message has bounds"
    exponent = (abs(number) + 1).bit_length() - 1
    return f"2^{exponent} - 1" if exponent > 20 and number + 1 == 2**exponent else f"{number:,}"
