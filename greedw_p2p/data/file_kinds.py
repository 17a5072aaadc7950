"""Detect unusable data files (archives, workbooks, web pages) from their first bytes."""

import re
from importlib.resources.abc import Traversable
from typing import Final

from greedw_p2p.data.paths import path_text
from greedw_p2p.errors import DataSetError
from greedw_p2p.limits import KIB

HEAD_BYTES: Final = 4 * KIB
"""Number of leading bytes that are used to detect the file type."""

_UNPACK: Final = "unpack it, and pass the file that it contains"
_SAVE_SHEET: Final = "save the sheet as text, in UTF-8: CSV or tab-separated"
_SAVE_TABLE: Final = "write it as CSV or as tab-separated text"
_FETCH: Final = "open it to read the server's response, and download the data file itself"

_KINDS: Final = tuple(
    (re.compile(pattern, re.DOTALL), description, hint)
    for pattern, description, hint in (
        (rb"PK\x03\x04.*(?:\[Content_Types\]|xl/|opendocument)", "a workbook", _SAVE_SHEET),
        (rb"\xd0\xcf\x11\xe0\xa1\xb1\x1a\xe1", "a workbook in the old Excel format", _SAVE_SHEET),
        (rb"PK(?:\x03\x04|\x05\x06|\x07\x08)", "a ZIP archive", _UNPACK),
        (rb".{257}ustar", "a tar archive", _UNPACK),
        (rb"7z\xbc\xaf\x27\x1c", "a 7z archive", _UNPACK),
        (rb"Rar!\x1a\x07", "a RAR archive", _UNPACK),
        (rb"\x04\x22\x4d\x18", "compressed with lz4", "unpack it: lz4 -d FILE"),
        (rb"\x1f[\x9d\xa0]", "compressed with compress", "unpack it: gunzip FILE"),
        (rb"PAR1", "a Parquet file", _SAVE_TABLE),
        (rb"ARROW1|FEA1", "an Arrow or Feather file", _SAVE_TABLE),
        (rb"\x89HDF\r\n", "an HDF5 file", _SAVE_TABLE),
        (rb"SQLite format 3\0", "an SQLite database", _SAVE_TABLE),
        (rb"\x93NUMPY", "a NumPy array", _SAVE_TABLE),
        (rb"\x80[\x02-\x05].*\.|\x80[\x04\x05]\x95", "a Python pickle", _SAVE_TABLE),
        (rb"%PDF-", "a PDF document", "save its text as a plain text file"),
        (rb"\{\\rtf", "a formatted document (RTF)", "save it as plain text, in UTF-8"),
        (
            rb"\x89PNG\r\n|\xff\xd8\xff|GIF8[79]a",
            "a picture",
            "pass the file that contains the data",
        ),
        (
            rb"version https://git-lfs\.github\.com/",
            "a Git LFS pointer, not the data itself",
            "fetch the data: git lfs pull",
        ),
        (rb"(?i:\s*<(?:!doctype\s+html|html|head)\b)", "a web page", _FETCH),
        (rb"\s*<\?xml\b", "an XML file", f"{_SAVE_TABLE}, if it holds the data at all"),
        (rb"\0{16,}\Z", "filled with zeros, as after an interrupted copy", "fetch it again"),
    )
)


def reject_unsupported_type(file: Traversable, head: bytes) -> None:
    """Reject a file whose header shows that it must be unpacked, converted or downloaded.

    Raises:
        DataSetError: with the file's name, its type, and what to do.
    """
    head = head[:HEAD_BYTES]
    for pattern, description, hint in _KINDS:
        if pattern.match(head):
            raise DataSetError(f"{path_text(file)} is {description}", hint=hint)
