"""Make text from programs, data and peers safe to write to a terminal.

A terminal executes control characters: they move the cursor, overwrite or reorder earlier output,
set the window title or fill the clipboard. All functions here leave other text unchanged.
"""

import re
from typing import Final

_CONTROLS: Final = re.compile(
    r"[\x00-\x08\x0b-\x1f\x7f-\x9f\u061c\u200e\u200f\u2028-\u202e\u2066-\u2069]"
)
"""C0 except tab and newline, DEL, C1, Unicode's line separators and bidirectional controls."""

_SEQUENCES: Final = re.compile(
    r"\x1b(\[[0-?]*[ -/]*[@-~]|\][^\x07\x1b]*(\x07|\x1b\\)?|[ -/]*[0-~])?"
)
"""Escape sequences: CSI, OSC and all others."""


def escape_controls(text: str) -> str:
    r"""Return text with its control characters spelled out (``\x1b``), except tab and newline.

    Escaping instead of removing keeps apart two names that differ only in control characters.
    """
    return _CONTROLS.sub(
        lambda found: found[0].encode("unicode_escape").decode(), text.replace("\r\n", "\n")
    )


def single_line(text: str) -> str:
    """Escape a label or name for a single line, including its tabs and newlines."""
    return escape_controls(text.replace("\t", r"\t").replace("\n", r"\n"))


def escape_json_controls(encoded: str) -> str:
    """Escape the control characters in encoded JSON, since JSON encoders escape only C0."""
    return _CONTROLS.sub(lambda found: rf"\u{ord(found[0]):04x}", encoded)


def plain(line: str) -> str:
    """Return a line of a program's output without colors and overwritten progress bars."""
    return _CONTROLS.sub("?", _SEQUENCES.sub("", line.rstrip("\r").rpartition("\r")[2]))
