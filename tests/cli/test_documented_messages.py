"""The manual's quoted messages exist, and troubleshooting has each reason for an idle machine.

A *quote* is a code span of several words that is no command, option or assignment, or a clause in
a ``text`` block. It must be part of one string literal. Its placeholders match any text: ``...``,
a number with an optional unit of time, and the machines ``attic`` and ``desk``. Quote a message
that the source joins from several literals in several spans.
"""

import re
from functools import cache
from pathlib import Path
from typing import Final

import pytest

ROOT: Final = Path(__file__).parents[2]
PACKAGES: Final = ("cli", "daemon", "greedw_p2p")
REASON_MODULES: Final = (
    "cli/greedw_cli/scripts/script_process/pending_notices.py",
    "greedw_p2p/scripts/script_process/alone_reasons.py",
    "greedw_p2p/scripts/script_process/divergence.py",
    "greedw_p2p/cluster/node/reporting/idle_members.py",
)
PYTORCH_MESSAGES: Final = {
    "Expected all tensors to be on the same device",
    "can't convert ... tensor to numpy",
    "'lengths' argument should be a 1D CPU int64 tensor",
}

BLOCK: Final = re.compile(r"(?ms)^```(\w*)\n(.*?)^```$")
CODE: Final = re.compile(r"greedw |--|.*= ")
PLACEHOLDER: Final = re.compile(r"\.\.\.|\b\d+(?:\.\d+)*(?: m?s)?\b|\b(?:attic|desk)\b")
REASON: Final = re.compile(r"(?!note: |warning: )[a-z{]\S*(?: \S+){3}")
"""A phrase of at least four words. A remedy is a sentence, and begins with a capital."""

STRING: Final = r""""[^"\\\n]*(?:\\.[^"\\\n]*)*"|'[^'\\\n]*(?:\\.[^'\\\n]*)*'"""
TOKEN: Final = re.compile(rf'(?s)"""(?:.*?)"""|#[^\n]*|{STRING}')
"""Parsing the whole source with ``ast`` would take seconds."""


def literals_of(source: str) -> list[str]:
    """Return the strings without triple quotes, joined if adjacent, with ``{}`` for each field."""
    literals: list[str] = []
    end = 0
    for token in TOKEN.finditer(source):
        if not token[0].startswith(('"""', "#")):
            is_adjacent = literals and source[end : token.start()].strip() in {"", "f"}
            literals.append((literals.pop() if is_adjacent else "") + token[0][1:-1])
            end = token.end()
    return [re.sub(r"\{[^{}]*\}", "{}", literal) for literal in literals if " " in literal]


@cache
def source_messages() -> str:
    files = (file for package in PACKAGES for file in (ROOT / package).rglob("*.py"))
    return "\n".join(one for file in files for one in literals_of(file.read_text(encoding="utf-8")))


def quotes_of(page: str) -> list[str]:
    text = (ROOT / "docs" / page).read_text(encoding="utf-8")
    spans = [" ".join(span.split()) for span in re.findall(r"`([^`]+)`", BLOCK.sub("", text))]
    for language, block in BLOCK.findall(text):
        if language == "text":
            spans += re.split(r"\n|\. |(?<=because) ", block)
    return [span for span in spans if " " in span and not CODE.match(span)]


def occurs(quote: str, messages: str) -> bool:
    parts = filter(None, PLACEHOLDER.split(quote))
    return re.search(".+".join(map(re.escape, parts)), messages) is not None


@pytest.mark.parametrize("page", ["troubleshooting.md", "how-a-run-works.md"])
def test_quoted_messages_exist_in_the_source(page: str) -> None:
    quotes = [quote for quote in quotes_of(page) if quote not in PYTORCH_MESSAGES]
    assert quotes
    assert [quote for quote in quotes if not occurs(quote, source_messages())] == []


@pytest.mark.parametrize("module", REASON_MODULES, ids=lambda module: Path(module).stem)
def test_troubleshooting_quotes_each_reason_for_an_idle_machine(module: str) -> None:
    # A shorter quote could match a new reason by chance.
    quotes = [quote for quote in quotes_of("troubleshooting.md") if len(quote.split()) >= 3]
    reasons = list(filter(REASON.match, literals_of((ROOT / module).read_text(encoding="utf-8"))))
    assert reasons
    assert [one for one in reasons if not any(occurs(quote, one) for quote in quotes)] == []


@pytest.mark.parametrize(
    ("source", "is_found"),
    [
        ('f"{name} needs {time:.1f} for a step"', True),
        ('(f"{names[\'a\']} needs "\n    f"{time} for a step")', True),
        ('f"{name} needs {time} for one step"', False),
        ('f"{name} needs {time}", " for a step"', False),
        ('"""desk needs 1.5 s for a step"""', False),
        ('# "desk needs 1.5 s for a step"', False),
    ],
    ids=["f-string", "concatenated", "reworded", "two strings", "docstring", "comment"],
)
def test_quote_matches_only_a_literal_with_its_words(source: str, *, is_found: bool) -> None:
    assert occurs("desk needs 1.5 s for a step", "\n".join(literals_of(source))) is is_found
