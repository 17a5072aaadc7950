import bz2
import gzip
import io
import lzma
import os
import threading
import zipfile
from collections.abc import Callable
from pathlib import Path

import pytest

from greedw_p2p.data.stored_text import Notes, pieces_of, texts_of
from greedw_p2p.errors import DataSetError

TEXT = "good\tthe café was quiet\nbad\tthe soup was cold\n"
LINES = TEXT.splitlines()


@pytest.fixture
def file(tmp_path: Path) -> Path:
    return tmp_path / "texts.tsv"


def lines(file: Path, notes: Notes | None = None) -> list[str]:
    return "".join(texts_of(file, [] if notes is None else notes)).splitlines()


ENCODERS: dict[str, Callable[[str], bytes]] = {
    "plain": str.encode,
    "utf-8 with BOM": lambda text: text.encode("utf-8-sig"),
    "utf-16": lambda text: text.encode("utf-16"),
    "utf-16, big-endian": lambda text: b"\xfe\xff" + text.encode("utf-16-be"),
    "utf-16 without BOM": lambda text: text.encode("utf-16-le"),
    "utf-16, big-endian without BOM": lambda text: text.encode("utf-16-be"),
    "utf-32": lambda text: text.encode("utf-32"),
    "windows": lambda text: text.replace("\n", "\r\n").encode(),
    "old mac": lambda text: text.replace("\n", "\r").encode(),
    "old mac, utf-16": lambda text: text.replace("\n", "\r").encode("utf-16"),
    "gzip": lambda text: gzip.compress(text.encode("utf-16")),
    "gzip twice": lambda text: gzip.compress(gzip.compress(text.encode())),
    "bzip2": lambda text: bz2.compress(text.encode()),
    "xz": lambda text: lzma.compress(text.encode()),
}


@pytest.mark.parametrize("encoder", ENCODERS)
@pytest.mark.parametrize("piece_bytes", [1, 7, 4096])
def test_a_text_is_the_same_however_it_is_stored(
    file: Path, encoder: str, piece_bytes: int
) -> None:
    file.write_bytes(ENCODERS[encoder](TEXT))
    pieces = list(pieces_of(file, piece_bytes=piece_bytes))
    assert b"".join(pieces).replace(b"\r\n", b"\n").decode() == TEXT
    assert all(piece.endswith(b"\n") for piece in pieces)
    assert lines(file, notes := []) == LINES
    assert notes == []


def test_windows_1252_is_read_with_a_note_even_if_mixed_with_utf8(file: Path) -> None:
    file.write_bytes(TEXT.encode("cp1252"))
    notes: Notes = []
    assert lines(file, notes) == LINES
    assert notes == ["line 1 is not UTF-8 and was read as Windows-1252"]
    file.write_bytes(TEXT.encode() + TEXT.encode("cp1252") * 2)
    notes = []
    assert lines(file, notes) == LINES * 3
    assert notes == ["2 lines are not UTF-8 and were read as Windows-1252; the first is line 3"]


@pytest.mark.parametrize("text", ["the iPhone™s case", "said“no”to it", "£5, ¿qué?", "Öl"])
def test_any_windows_1252_text_is_read(file: Path, text: str) -> None:
    file.write_bytes(text.encode("cp1252"))
    assert lines(file) == [text]


def test_name_of_a_file_does_not_select_a_decompressor(tmp_path: Path) -> None:
    (tmp_path / "texts.gz").write_bytes(TEXT.encode())
    assert lines(tmp_path / "texts.gz") == LINES


def test_truncated_utf16_is_refused(file: Path) -> None:
    file.write_bytes(TEXT.encode("utf-16")[:-1])
    with pytest.raises(DataSetError, match=r"texts.tsv is truncated or damaged"):
        lines(file)


@pytest.mark.parametrize(
    ("text", "encoding"),
    [
        ("good\tla crème était tiède", "mac-roman"),
        ("gut\tdie Küche", "cp850"),
        ("good\t温かいスープ", "shift-jis"),
    ],
)
def test_line_with_a_byte_that_windows_1252_lacks_is_refused(
    file: Path, text: str, encoding: str
) -> None:
    file.write_bytes(f"good\tplain\n{text}\n".encode(encoding))
    with pytest.raises(DataSetError, match=r"texts.tsv, line 2 is neither UTF-8") as refused:
        lines(file)
    assert "iconv" in refused.value.hint


def test_archives_and_other_non_text_files_are_rejected_with_their_type(file: Path) -> None:
    def zipped(name: str) -> bytes:
        content = io.BytesIO()
        with zipfile.ZipFile(content, "w") as archive:
            archive.writestr(name, TEXT)
        return content.getvalue()

    for content, expected in (
        (zipped("texts.tsv"), "a ZIP archive"),
        (zipped("[Content_Types].xml"), "a workbook"),
        (bytes(257) + b"ustar\x0000", "a tar archive"),
        (b"version https://git-lfs.github.com/spec/v1\noid sha256:0\nsize 9\n", "Git LFS"),
        (b"\xef\xbb\xbf\n<!DOCTYPE html>\n<html><title>403</title>", "a web page"),
        (b'<?xml version="1.0"?><Error><Code>AccessDenied</Code></Error>', "an XML file"),
        (bytes(5000), "filled with zeros"),
    ):
        for stored in (content, gzip.compress(content)):
            file.write_bytes(stored)
            with pytest.raises(DataSetError, match=f"texts.tsv is .*{expected}") as refused:
                lines(file)
            assert refused.value.hint


@pytest.mark.slow
@pytest.mark.parametrize("pack", [gzip.compress, bz2.compress, lzma.compress])
def test_truncated_compressed_file_is_refused(file: Path, pack: Callable[[bytes], bytes]) -> None:
    packed = pack("".join(f"{i}\t{i * 7919 % 9973}\n" for i in range(200_000)).encode())
    file.write_bytes(packed[: len(packed) // 2])
    with pytest.raises(DataSetError, match=r"texts.tsv is truncated or damaged"):
        lines(file)


def test_overlong_line_is_rejected(file: Path) -> None:
    file.write_bytes(b"good\tsoup\n" + b"x" * 5_000_000)
    with pytest.raises(DataSetError, match=r"texts.tsv, line 2 is too long"):
        lines(file)


def test_pipe_with_short_reads_is_read_completely(tmp_path: Path) -> None:
    pipe = tmp_path / "pipe"
    os.mkfifo(pipe)

    def write() -> None:
        with pipe.open("wb", buffering=0) as end:
            for byte in gzip.compress(TEXT.encode("utf-16")):
                end.write(bytes([byte]))

    writer = threading.Thread(target=write)
    writer.start()
    assert lines(pipe) == LINES
    writer.join()
