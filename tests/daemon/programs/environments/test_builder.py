"""Job environments that the real uv builds, on a base that has only greedw."""

import asyncio
import os
import shutil
import subprocess
import sys
import venv
import zipfile
from pathlib import Path

import msgspec
import pytest
from uv import find_uv_bin

import greedw_daemon
import greedw_p2p
from greedw_daemon.programs.environments import cache
from greedw_daemon.programs.environments.client import BuildRequest, build_environment
from greedw_p2p.compute.shipping.distributions import GREEDW, Inventory
from greedw_p2p.compute.shipping.packages import PACKAGE_LIST_FILE
from greedw_p2p.errors import DataSetError
from greedw_p2p.limits import MIB
from tests.daemon.programs.environments.conftest import WAIT_S, install
from tests.runs.conftest import small_disk

pytestmark = pytest.mark.slow


class Member:
    """A machine with an environment of its own, and a cache."""

    def __init__(self, directory, libraries):
        self.directory, self.cache = directory, directory / "environments"
        venv.create(directory / "base", symlinks=True)
        (directory / "base" / "bin" / "uv").symlink_to(find_uv_bin())
        self.python = str(cache.python_of(directory / "base"))
        self.site = cache.site_directory_of(directory / "base")
        for library in libraries:
            (self.site / library.name).symlink_to(library)
        for package in (greedw_p2p, greedw_daemon):
            (self.site / package.__name__).symlink_to(Path(package.__file__).parent)

    def start(self, *imported, indirect=(), dependencies=(), report=lambda _: None, **options):
        """Return a coroutine that builds the environment for pins such as ``name==1``."""
        program = self.directory / f"program-{len(list(self.directory.iterdir()))}"
        program.mkdir()
        direct, *others = (
            [p.split("==") for p in one] for one in (imported, indirect, dependencies)
        )
        listed = [[["module", *pin] for pin in direct], *others]
        (program / PACKAGE_LIST_FILE).write_bytes(msgspec.msgpack.encode(listed))
        request = BuildRequest(bytes(self.cache), program=bytes(program), **options)
        return build_environment(self.python, request, report)

    def build(self, *imported, **options):
        return asyncio.run(self.start(*imported, **options))

    def environments(self):
        return list(self.cache.glob("[!.]*"))


@pytest.fixture(scope="module")
def libraries():
    """Return the files and directories of the dependencies that the builder imports."""
    inventory = Inventory()
    names = inventory.closure({"msgspec", "packaging", "psutil", "uv"}) - {GREEDW}
    found = (inventory.distributions[name] for name in names)
    tops = {(one, file.parts[0]) for one in found for file in one.files if file.parts[0] != ".."}
    return {Path(one.locate_file(top)) for one, top in tops}


@pytest.fixture
def member(tmp_path, libraries, index, monkeypatch):
    monkeypatch.delenv("PYTHONPATH", raising=False)
    return Member(tmp_path, libraries)


def versions(python, *modules):
    """Return the versions that an interpreter imports, which must be those of their metadata."""
    code = (
        "import importlib, importlib.metadata as m, sys\n"
        "for name in sys.argv[1:]:\n"
        "    assert m.version(name) == importlib.import_module(name).VERSION\n"
        "    print(m.version(name))"
    )
    return subprocess.check_output([python, "-c", code, *modules], text=True).split()


def test_environment_has_the_submitters_versions_and_keeps_the_machines_pytorch(member, index):
    install(member.site, "torch", "2.6+cu126", ["cuda_from_conda"])
    install(member.site, "old", "1")
    install(member.site, "same", "1")
    for version in ("1", "2", "3"):
        index.add("trainer", version, ["torch>=2", "same", "tokens"])
        index.add("tokens", version)
        index.add("old", version)
        index.add("vision", version, [f"torch==2.{5 + int(version)}"])
    index.add("torch", "2.7")
    pins = "trainer==2", "old==2", "torch==2.7", "vision==2"
    python = member.build(*pins, indirect=["absent==1"])
    assert versions(python, "trainer", "old", "same", "torch") == ["2", "2", "1", "2.6+cu126"]
    assert versions(python, "vision") == ["1"]
    assert versions(member.python, "old") == ["1"]
    assert not any(path.startswith("/torch/torch") for path in index.requests)

    index.requests.clear()
    assert member.build(*pins, indirect=["absent==1"]) == python
    assert member.build("old==2") == python
    assert member.build("same==1", "torch==2.7") == ""
    assert index.requests == []
    other = member.build("trainer==1", dependencies=["tokens==1", "unneeded==1"])
    assert versions(other, "trainer", "tokens") == ["1", "1"]


def test_missing_release_of_pytorch_keeps_the_versions_of_other_dependencies(member, index):
    index.add("torch", "2.7")
    index.add("trainer", "1", ["tokens"])
    for version in ("1", "2"):
        index.add("tokens", version)
    python = member.build("torch==2.8", "trainer==1", dependencies=["tokens==1"])
    assert versions(python, "torch", "trainer", "tokens") == ["2.7", "1", "1"]


def test_machine_without_pytorch_tries_the_index_for_its_gpu_and_then_the_default(
    member, index, tmp_path, monkeypatch
):
    index.add("torch", "2.7")
    (tmp_path / "uv.toml").write_text(f'index-url = "{index.url}"')
    monkeypatch.setenv("UV_CONFIG_FILE", str(tmp_path / "uv.toml"))
    monkeypatch.delenv("UV_DEFAULT_INDEX")
    assert versions(member.build("torch==2.7"), "torch") == ["2.7"]
    assert "pytorch" in index.requests[0]


@pytest.mark.parametrize("has_torch", [True, False])
def test_extension_is_built_with_the_pytorch_that_it_will_run_with(member, index, has_torch):
    index.add("torch", "2.7")
    if has_torch:
        install(member.site, "torch", "2.6")
    expected = "2.6" if has_torch else "2.7"
    for name in ("attention", "scatter"):
        index.add_source(name, "1", f"import torch; assert torch.VERSION == {expected!r}")
    index.add_source("broken", "1", "raise SystemExit('no nvcc')")
    python = member.build("attention==1", "torch==2.7", indirect=["broken==1", "scatter==1"])
    assert versions(python, "attention", "scatter", "torch") == ["1", "1", expected]
    with pytest.raises(DataSetError, match="no nvcc"):
        member.build("broken==1")


def test_failed_build_names_the_cause_and_leaves_nothing(member, index):
    index.add("private", "99")
    with pytest.raises(DataSetError, match=r"uv: No solution .*private==1\.0"):
        member.build("private==1.0")
    with pytest.raises(DataSetError, match="would stay free on the disk"):
        member.build("private==99", free_bytes=2**60)
    with pytest.raises(DataSetError, match=r"1\.\.2"):
        member.build("private==1..2")
    assert member.environments() == []


def test_large_package_never_takes_the_space_that_must_stay_free(member, index):
    index.add("large", "1")
    with (
        zipfile.ZipFile(*index.directory.glob("large/*"), "a", zipfile.ZIP_DEFLATED) as wheel,
        wheel.open("large.bin", "w") as file,
    ):
        file.write(bytes(200 * MIB))

    async def lowest_free_space():
        building, free = asyncio.create_task(member.start("large==1", free_bytes=300 * MIB)), []
        while not building.done():
            free.append(shutil.disk_usage(member.cache).free)
            await asyncio.sleep(0.001)
        assert "would stay free on the disk" in str(building.exception())
        return min(free)

    with small_disk(member.cache, 400 * MIB):
        assert 300 * MIB <= asyncio.run(lowest_free_space()) < 390 * MIB
        assert shutil.disk_usage(member.cache).used < MIB


def test_name_of_a_wheel_is_not_opened_as_a_file(member, index):
    index.add("thing", "1")
    with pytest.raises(DataSetError, match="thing-1-py3-none-any-whl was not found"):
        member.build("thing-1-py3-none-any.whl==1")


def test_concurrent_builds_share_one_environment_and_a_canceled_one_leaves_nothing(member, index):
    index.add("thing", "1")
    index.is_open.clear()
    (member.cache / "after-a-crash").mkdir(parents=True)

    async def started(activity):
        seen = asyncio.Event()
        building = member.start("thing==1", report=lambda text: activity in text and seen.set())
        task = asyncio.create_task(building)
        await asyncio.wait_for(seen.wait(), WAIT_S)
        return task

    async def main():
        canceled = await started("resolving")
        canceled.cancel()
        await asyncio.wait([canceled])
        assert member.environments() == []
        tasks = await started("resolving"), await started("waiting for another installation")
        index.is_open.set()
        return await asyncio.gather(*tasks)

    first, second = asyncio.run(main())
    assert first == second
    assert versions(first, "thing") == ["1"]
    assert len(member.environments()) == 1


def test_cache_keeps_the_recent_and_the_running_environments_and_few_downloads(tmp_path):
    store = cache.EnvironmentCache(tmp_path)
    for number in range(cache.ENVIRONMENTS_MAX + 2):
        venv.create(tmp_path / str(number), symlinks=True)
        (marker := tmp_path / str(number) / "greedw-base").write_text(sys.executable)
        os.utime(marker, (number, number))
    store.mark_used(tmp_path / "1")
    store.downloads.mkdir()
    with (store.downloads / "large").open("wb") as file:
        file.truncate(cache.DOWNLOADS_BYTES_MAX + 1)
    command = [str(cache.python_of(tmp_path / "0")), "-c", "import sys; sys.stdin.read()"]
    with (
        subprocess.Popen(command, stdin=subprocess.PIPE),
        store.creating("new", sys.executable, ()) as new,
    ):
        venv.create(new, symlinks=True)
    assert sorted(path.name for path in tmp_path.iterdir()) == ["0", "1", "4", "5", "new"]


def test_configuration_in_a_parent_directory_is_ignored(member, index):
    index.add("tokens", "1")
    (member.directory / "uv.toml").write_text("another user's file")
    assert versions(member.build("tokens==1"), "tokens") == ["1"]


def test_requests_share_a_compiled_environment_despite_impossible_versions(member, index):
    index.add("trainer", "1")
    index.add("tokens", "1")
    python = member.build("trainer==2", "tokens==1", indirect=["absent==1"])
    (environment,) = member.environments()
    packages = cache.site_directory_of(environment)
    assert len(list(packages.rglob("*.pyc"))) == len(list(packages.rglob("*.py"))) >= 2
    assert member.build("tokens==1", indirect=["absent==1", "trainer==2"]) == python
    with pytest.raises(DataSetError, match="absent"):
        member.build("absent==1")
