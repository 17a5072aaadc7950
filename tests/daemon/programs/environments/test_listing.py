"""The packages that a submitting machine lists, and the requirements that a program declares."""

import sys

import msgspec
import pytest
from packaging.requirements import Requirement

from greedw_p2p.compute.program_errors import ProgramError
from greedw_p2p.compute.shipping.bundle import Bundle
from greedw_p2p.compute.shipping.declared_requirements import read_declaration
from greedw_p2p.compute.shipping.distributions import Inventory
from greedw_p2p.compute.shipping.package_listing import list_packages
from greedw_p2p.compute.shipping.packages import (
    PACKAGE_LIST_FILE,
    check_installed,
    naming_indirect_packages,
    read_package_list,
)
from greedw_p2p.errors import DataSetError
from tests.daemon.programs.environments.conftest import install


def write_list(directory, *parts):
    (directory / PACKAGE_LIST_FILE).write_bytes(msgspec.msgpack.encode(parts))


@pytest.mark.slow
def test_list_has_imported_loaded_and_declared_packages_but_no_local_ones(tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(tmp_path)
    install(tmp_path, "trainer", "2+local", ["tokens", "numpy", "speedup; extra == 'fast'"])
    install(tmp_path, "adapters", "1", ["speedup"])
    install(tmp_path, "plots", "1", ["fonts; extra == 'text'", "sound; extra == 'audio'"])
    for name in ("tokens", "speedup", "fonts", "sound", "unused", "mine", "myplugin"):
        install(tmp_path, name, "1")
    for name in ("mine", "myplugin"):
        (tmp_path / f"{name}-1.dist-info" / "direct_url.json").write_text("{}")
    files = {"src/a.py": b"import greedw, mine, trainer, unused", "src/unused.py": b""}
    loaded = "trainer", "speedup", "adapters", "myplugin", "msgspec", "json"
    declared = map(Requirement, ("plots[text]<1", "not-installed"))
    listed = list_packages(Bundle("src/a.py", files), declared, loaded)
    imported = [(str(package), package.is_installable) for package in listed.imported]
    assert imported == [("mine==1", False), ("trainer==2", True)]
    assert list(map(str, listed.indirect)) == ["adapters==1", "fonts==1", "plots==1", "speedup==1"]
    assert list(map(str, listed.dependencies)) == ["tokens==1"]
    assert list(map(str, listed.local)) == ["myplugin==1"]


@pytest.mark.parametrize(
    ("installer", "url", "is_local"),
    [
        ("conda", "file:///build/tqdm_17/work", False),
        ("pip", "file:///home/conda/feedstock_root/build_artifacts/tqdm_17/work", False),
        ("pip", "file:///home/ada/work", True),
        ("uv", "https://example.org/tqdm.git", True),
    ],
)
def test_package_of_conda_is_not_local(tmp_path, installer, url, is_local):
    install(tmp_path, "tqdm", "1")
    (tmp_path / "tqdm-1.dist-info/INSTALLER").write_text(f"{installer}\n")
    (tmp_path / "tqdm-1.dist-info/direct_url.json").write_text(f'{{"url": "{url}"}}')
    assert Inventory([str(tmp_path)]).is_local("tqdm") == is_local


def test_missing_indirect_package_from_a_url_is_named_without_an_install_command(tmp_path):
    write_list(tmp_path, [], [], [], [["myplugin", "1"]])
    assert check_installed(tmp_path) == ""
    with pytest.raises(DataSetError) as caught, naming_indirect_packages(tmp_path):
        raise ProgramError("it failed")
    assert "has myplugin from a path or URL" in caught.value.hint
    assert "myplugin==1" not in caught.value.hint


@pytest.mark.parametrize(
    "pin",
    [
        ["--index-url=x", "1"],
        ["./x", "1"],
        ["x @ file:///x", "1"],
        ["x\n-e", "1"],
        ["x", "1 --pre"],
        ["x", "1\n"],
    ],
)
def test_list_with_an_option_a_path_or_a_url_is_rejected(tmp_path, pin):
    for parts in ([[["x", *pin]]], [[], [pin]], [[], [], [pin]]):
        write_list(tmp_path, *parts)
        with pytest.raises(DataSetError, match="matching regex"):
            read_package_list(tmp_path)


def test_one_command_installs_the_imported_and_the_indirect_packages(tmp_path):
    imported = [["rare", "rarelib", "1"], ["mine", "mine", "1", True]]
    write_list(tmp_path, imported, [["speedup", "2"], ["msgspec", "0.1"]])
    with pytest.raises(DataSetError, match="no module named 'rare', 'mine'") as caught:
        check_installed(tmp_path)
    assert "has mine from a path or URL" in caught.value.hint
    assert sys.executable in caught.value.hint
    assert caught.value.hint.endswith(" rarelib==1 speedup==2")


def test_missing_indirect_package_is_named_only_if_the_program_fails(tmp_path):
    write_list(tmp_path, [], [["speedup", "2"]])
    assert check_installed(tmp_path) == ""
    with pytest.raises(DataSetError, match="failed") as caught, naming_indirect_packages(tmp_path):
        raise ProgramError("it failed", hint="fix it")
    assert caught.value.hint.startswith("fix it\nThe submitting machine also has speedup")
    assert caught.value.hint.endswith(" speedup==2")


def test_requirements_file_yields_only_names_with_versions(tmp_path, monkeypatch):
    ignored = ("--index-url http://x", "-e .", "./x", "x.whl", "x @ file:///x", "-r more.txt")
    lines = "# comment", "a[b]==1 \\\n  --hash=sha256:0 # why", "c; os_name == 'nt'", "greedw"
    (tmp_path / "requirements.txt").write_text("\n".join((*lines, *ignored)))
    (tmp_path / "src").mkdir()
    (program := tmp_path / "src" / "a.py").touch()
    assert read_declaration(program).requirements == ()
    monkeypatch.chdir(tmp_path)
    declaration = read_declaration(program)
    assert (declaration.requirements, declaration.ignored) == ((Requirement("a[b]==1"),), ignored)


def test_inline_metadata_takes_precedence_and_must_be_valid(tmp_path):
    (tmp_path / "requirements.txt").write_text("a")
    (program := tmp_path / "a.py").write_text(
        '# /// script\n# dependencies = [\n#\n# "b>1"]\n# ///\n'
    )
    assert read_declaration(program).requirements == (Requirement("b>1"),)
    program.write_text('# /// script\n# dependencies = "b"\n# ///\n')
    with pytest.raises(ProgramError, match=r"block of a\.py is invalid: Expected `array`"):
        read_declaration(program)
