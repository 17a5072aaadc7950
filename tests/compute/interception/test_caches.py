"""The directories that count as caches, and the changes that a member can make there."""

import os
import shutil
from pathlib import Path

import pytest

from greedw_cli.scripts.rank_files.paths import SharedPaths
from greedw_p2p.compute.interception import caches
from greedw_p2p.compute.interception.overlay_policy import temporary_overlay


@pytest.fixture
def disk(tmp_path, monkeypatch):
    for name in "project/modules/a.py", "results/model.pt", "hub/refs":
        path = tmp_path / "disk" / name
        path.parent.mkdir(parents=True)
        path.write_text("earlier")
    (tmp_path / "link").symlink_to("disk")
    monkeypatch.chdir(tmp_path)
    return tmp_path / "disk"


@pytest.mark.parametrize("cache", ["disk", "disk/project/", "link", "link/project"])
@pytest.mark.parametrize("project", ["disk/project", "link/project"])
def test_project_is_never_a_cache(disk, monkeypatch, cache, project):
    for variable in *caches._MANAGED_VARIABLES, *caches._GENERAL_VARIABLES:
        monkeypatch.setenv(variable, cache)

    roots = caches.cache_directories([project]).roots()

    assert not any(map((disk / "project/modules").is_relative_to, roots))


def test_ranks_share_the_results_beside_a_project_but_not_the_downloads(disk, monkeypatch):
    monkeypatch.setenv("HF_HOME", str(disk))
    paths = SharedPaths(f"{disk}/project", [f"{disk}/project"])

    assert paths.may_share(f"{disk}/results/model.pt")
    assert not paths.may_share(f"{disk}/hub/refs")


def test_member_downloads_and_locks_in_a_cache_but_keeps_its_results(disk, tmp_path, monkeypatch):
    monkeypatch.setenv("HF_HOME", str(disk))
    (disk / "data.lock").touch()

    with temporary_overlay(tmp_path / "copy", [str(tmp_path / "elsewhere")]):
        shutil.rmtree(disk / "results")
        (disk / "hub/refs").write_text("new")
        (disk / "partial").write_text("new")
        os.replace(disk / "partial", disk / "data")
        with pytest.raises(FileExistsError):
            (disk / "data.lock").touch(exist_ok=False)

    assert (disk / "results/model.pt").read_text() == "earlier"
    assert (disk / "hub/refs").read_text() == (disk / "data").read_text() == "new"
    assert not (disk / "partial").exists()


@pytest.mark.parametrize("variable", [*caches._MANAGED_VARIABLES, *caches._GENERAL_VARIABLES])
def test_member_keeps_the_results_on_a_disk_that_any_variable_names(disk, monkeypatch, variable):
    monkeypatch.setenv(variable, str(disk))
    download = disk / f"{64 * 'a'}.incomplete"
    download.write_text("first")

    with temporary_overlay(disk.parent / "copy", [str(disk.parent / "elsewhere")]):
        shutil.rmtree(disk / "results")
        with download.open("a") as file:
            file.write(" second")

    assert (disk / "results/model.pt").read_text() == "earlier"
    assert download.read_text() == "first second"


def test_project_in_a_writable_directory_stays_protected(disk):
    with temporary_overlay(disk, [str(disk / "project")]):
        shutil.rmtree("link/project")

    assert Path("disk/project/modules/a.py").exists()
