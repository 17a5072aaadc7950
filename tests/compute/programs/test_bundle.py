import zlib
from pathlib import Path, PurePosixPath

import msgpack
import pytest
from hypothesis import given
from hypothesis import strategies as st

from greedw_p2p.compute.program_errors import ProgramError
from greedw_p2p.compute.shipping import bundle
from greedw_p2p.compute.shipping.bundle import Bundle, collect, digest_of, pack, unpack, write
from greedw_p2p.errors import MalformedMessageError

from .conftest import MakeProgram


def names(path: Path) -> list[str]:
    return sorted(collect(path).files)


def packed(*values: object) -> bytes:
    return zlib.compress(b"".join(map(msgpack.packb, values)))


def test_bundle_contains_only_modules_imported_from_program_directory(
    make_program: MakeProgram,
) -> None:
    path = make_program(
        "import json, numpy, top\nfrom nets import blocks\ndef model():\n    import nets.late as x",
        {
            "top.py": "from importlib import import_module\nimport_module('by_name')",
            "by_name.py": "",
            "nets/__init__.py": "from . import first\nfrom .second import thing",
            "nets/first.py": "import numpy",
            "nets/second.py": "from .deep.er import x",
            "nets/deep/er.py": "",
            "nets/blocks.py": "",
            "nets/late.py": "",
            "nets/unused.py": "",
            "unused.py": "",
        },
    )
    assert names(path) == [
        "by_name.py",
        "nets/__init__.py",
        "nets/blocks.py",
        "nets/deep/er.py",
        "nets/first.py",
        "nets/late.py",
        "nets/second.py",
        "top.py",
        "train_it.py",
    ]


def test_star_import_bundles_the_modules_listed_in_dunder_all(make_program: MakeProgram) -> None:
    files = {"nets/__init__.py": "__all__ = ['a']", "nets/a.py": "", "nets/b.py": ""}
    path = make_program("from nets import *", files)
    assert names(path) == ["nets/__init__.py", "nets/a.py", "train_it.py"]


@pytest.mark.parametrize(
    ("source", "files", "message"),
    [
        ("def model(:", {}, r"train_it\.py, line 1: .*def model\(:"),
        ("import helps", {"helps.py": "x = = 1"}, r"helps\.py, line 1"),
        (
            "import token",
            {"token.py": ""},
            "token, which names both a standard library module and one of the program's",
        ),
        ("import train_it", {}, "imports train_it, which is itself"),
    ],
)
def test_program_that_could_not_run_on_peers_is_rejected_when_bundled(
    make_program: MakeProgram, source: str, files: dict[str, str], message: str
) -> None:
    with pytest.raises(ProgramError, match=message):
        collect(make_program(source, files))


@pytest.mark.parametrize(
    ("limit", "message"), [(100, "data.py .* the limit is 100 B"), (600, "too many to be sent")]
)
def test_oversized_program_is_rejected_with_hint(
    make_program: MakeProgram, monkeypatch: pytest.MonkeyPatch, limit: int, message: str
) -> None:
    path = make_program("import data", {"data.py": "x = 1\n" * 100})
    monkeypatch.setattr(bundle, "SOURCE_BYTES_MAX", limit)
    with pytest.raises(ProgramError, match=message) as error:
        collect(path)
    assert "move data out of the source files" in error.value.hint


letters = st.characters(exclude_characters="/\0", exclude_categories=["Cs"])
parts = st.text(letters, min_size=1, max_size=9).filter(lambda part: part not in {".", ".."})
file_names = st.lists(parts, min_size=1, max_size=4).map("/".join)


@given(st.dictionaries(file_names, st.binary(max_size=99), min_size=1, max_size=5))
def test_packing_round_trips_and_is_independent_of_file_order(
    files: dict[str, bytes],
) -> None:
    folders = {str(folder) for name in files for folder in PurePosixPath(name).parents}
    files = {name: content for name, content in files.items() if name not in folders}
    one = Bundle(min(files), files)
    other = Bundle(min(files), dict(reversed(files.items())))
    assert pack(one) == pack(other)
    assert unpack(pack(one)) == one


def test_digest_depends_on_file_content() -> None:
    digests = {digest_of(pack(Bundle("a.py", {"a.py": content}))) for content in (b"1", b"2")}
    assert len(digests) == 2


def test_writing_a_bundle_replaces_only_changed_files(tmp_path: Path) -> None:
    main = write(Bundle("a.py", {"a.py": b"1", "nets/b.py": b"2"}), tmp_path / "new")
    assert main == tmp_path / "new/a.py"
    assert (tmp_path / "new/nets/b.py").read_bytes() == b"2"
    before = main.stat()
    (tmp_path / "new/nets/b.py").write_bytes(b"3")
    write(Bundle("a.py", {"a.py": b"1", "nets/b.py": b"2"}), tmp_path / "new")
    assert (tmp_path / "new/nets/b.py").read_bytes() == b"2"
    assert (main.stat().st_ino, main.stat().st_mtime_ns) == (before.st_ino, before.st_mtime_ns)


@pytest.mark.parametrize(
    "name",
    ["/etc/x", "../x", "a/../../x", "a//x", "./x", "", "a/", "x\0", "/".join("a" * 40), "a" * 2000],
)  # fmt: skip
def test_invalid_or_escaping_file_name_is_rejected(name: str) -> None:
    with pytest.raises(MalformedMessageError):
        unpack(packed(1, "a.py", "a.py", b"", name, b""))


def test_name_used_for_both_file_and_directory_is_rejected() -> None:
    with pytest.raises(MalformedMessageError, match="both a file and a directory named 'a'"):
        unpack(packed(1, "a", "a", b"", "a/b.py", b""))


@pytest.mark.parametrize(
    "data",
    [
        b"",
        b"no zlib",
        pack(Bundle("a.py", {"a.py": b"1" * 999}))[:-5],
        pack(Bundle("a.py", {"a.py": b"1"})) + b"x",
        packed(),
        packed(2, "a.py", "a.py", b""),
        packed(1, "a.py"),
        packed(1, "a.py", "a.py"),
        packed(1, "a.py", "a.py", "text"),
        packed(1, "a.py", "a.py", b"1", "a.py", b"2"),
        packed(1, b"a.py", b"a.py", b""),
        packed(1, "a.py", "a.py", [b"nested"]),
        packed(1, "a.py", {"a.py": b""}),
        zlib.compress(b"\x91" * 1_000_000),
        zlib.compress(b"\x01\xa1a\xa1a\xc6\xff\xff\xff\xff"),
    ],
)
def test_malformed_bundle_is_rejected(data: bytes) -> None:
    with pytest.raises(MalformedMessageError):
        unpack(data)


def test_bundle_with_too_many_files_is_rejected() -> None:
    def program(files: int) -> bytes:
        names = ["a.py", *map(str, range(files - 1))]
        return packed(1, "a.py", *(value for name in names for value in (name, b"")))

    assert (
        len(unpack(program(bundle.JOB_SOURCE_FILES_MAX + 5)).files)
        == bundle.JOB_SOURCE_FILES_MAX + 5
    )
    for files in (bundle.JOB_SOURCE_FILES_MAX + 6, 100_000):
        with pytest.raises(MalformedMessageError, match="too many"):
            unpack(program(files))


def test_decompression_stops_at_the_size_limit(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(bundle, "UNPACKED_BYTES_MAX", 1000)
    monkeypatch.setattr(bundle, "JOB_SOURCE_FILES_MAX", 1)
    with pytest.raises(MalformedMessageError, match="too long"):
        unpack(packed(1, "a.py", "a.py", bytes(10_000_000)))
