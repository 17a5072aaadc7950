"""The wire protocol page, as the site shows it, has every message."""

import re
import runpy
from pathlib import Path

from greedw_p2p.wire.codec import KIND_OF

DOCS = Path(__file__).parents[2] / "docs"

INDIRECT_PING = """\
### 21 IndirectPing (control)

Request that a third node ping `target`, which is silent toward the sender (SWIM).

| # | field | type |
| --- | --- | --- |
| 0 | `nonce` | integer, 0 to 2^62 - 1 |
| 1 | `target` | [MemberId](#memberid) |
"""


def test_wire_protocol_page_says_when_each_message_is_sent() -> None:
    by_hand = (DOCS / "protocol.md").read_text(encoding="utf-8")
    listed = re.findall(r"\b(\d+) ([A-Z]\w+)", by_hand.partition("\n| sent |")[2])
    assert sorted(listed) == sorted((str(kind), of.__name__) for of, kind in KIND_OF.items())


def test_site_lists_the_fields_of_each_message_and_of_each_record_in_it() -> None:
    listed = runpy.run_path(str(DOCS / "wire_messages.py"))["message_reference"]()
    heads = re.findall(r"(?m)^### (\d+) (\w+) \(", listed)
    assert heads == [(str(kind), of.__name__) for of, kind in sorted(KIND_OF.items(), key=_kind)]
    records = set(re.findall(r"(?m)^### (\w+)$", listed))
    assert records == set(re.findall(r"\[(\w+)\]\(#", listed))
    assert INDIRECT_PING in listed


def _kind(item: tuple[type, int]) -> int:
    return item[1]
