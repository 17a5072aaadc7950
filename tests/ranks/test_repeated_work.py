"""The comparison of the files that two ranks have written, and the ranks that need it."""

import os
import random
import shutil
from pathlib import Path

import pytest

from greedw_daemon.ranks.distributed.repeated_work import WriteRecorder, find_mixed_directory
from greedw_daemon.ranks.protocol import RankSettings
from greedw_daemon.system import gpus
from greedw_p2p.interception import interceptor


def names(numbers):
    return set(map(str, numbers))


def split(seed, count, first_part):
    order = random.Random(seed).sample(range(count), count)  # noqa: S311
    return {"train": names(order[:first_part]), "val": names(order[first_part:])}


@pytest.mark.parametrize(("count", "first_part"), [(10, 8), (100, 50), (1000, 990)])
def test_different_splits_are_repeated_work_and_equal_ones_are_harmless(count, first_part):
    own, first = split(1, count, first_part), split(0, count, first_part)

    assert find_mixed_directory(own, first) == ("train", True)
    assert find_mixed_directory(first, first) is None


@pytest.mark.parametrize(
    ("own", "first", "expected"),
    [
        pytest.param(range(20, 100), range(80), ("data", True), id="large random subset"),
        pytest.param(range(1, 80, 2), range(0, 80, 2), ("data", False), id="divided samples"),
        pytest.param([*range(16, 24), *range(8)], range(16), ("data", False), id="padded batch"),
        pytest.param(["config", "rng_1", "log_1"], ["config", "rng_0"], None, id="checkpoint"),
        pytest.param(range(80), ["index"], None, id="one producer"),
    ],
)
def test_added_files_are_repeated_work_only_if_most_files_are_repeated(own, first, expected):
    assert find_mixed_directory({"data": names(own)}, {"data": names(first)}) == expected


def test_divided_work_with_equal_names_in_several_directories_is_accepted():
    own, first = {"a": {"1"}, "b": {"0"}, "rank1": {"2"}}, {"a": {"0"}, "b": {"1"}, "rank0": {"2"}}
    assert find_mixed_directory(own, first) is None


def test_recorder_follows_renames_and_removals_and_omits_caches(tmp_path, monkeypatch):
    (project := tmp_path / "project").mkdir()
    monkeypatch.chdir(project)
    monkeypatch.setenv("HF_HOME", str(tmp_path / "hub"))
    Path("old").touch()
    recorder = WriteRecorder(RankSettings(bytes(tmp_path / "state"), "run", 0, ("a", "b")))
    interceptor.add(recorder)
    try:
        for path in map(Path, ("new/a/1", "new/a/2.part", "gone/1", "../hub/1", "../.settings/1")):
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text(Path("old").read_text())
        os.replace("new/a/2.part", "new/a/2")
        os.rename("new", "data")
        shutil.rmtree("gone")
    finally:
        interceptor.remove(recorder)

    assert recorder.take() == {f"{project}/data/a": {"1", "2"}}
    assert recorder.take() == {}


@pytest.mark.parametrize(
    ("device", "nvidia_gpus", "device_file", "expected"),
    [
        ("auto", 0, "null", True),
        ("cpu", 1, "nvidia0", True),
        ("auto", 1, "null", False),
        ("auto", 0, "kfd", False),
        ("auto", 0, "dri/renderD128", False),
        ("xpu:1", 0, "null", False),
    ],
)
def test_rank_is_cpu_only_unless_it_may_find_a_gpu_of_any_make(
    tmp_path, monkeypatch, device, nvidia_gpus, device_file, expected
):
    monkeypatch.setattr(gpus, "installed_gpus", lambda: nvidia_gpus)
    (tmp_path / "dri").mkdir()
    (tmp_path / device_file).touch()
    assert gpus.is_cpu_only(device, tmp_path) == expected
