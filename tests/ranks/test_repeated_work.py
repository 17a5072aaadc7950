"""The comparison of the files that two ranks have written, and the ranks that need it."""

import random

import pytest

from greedw_cli.scripts.rank_files.repeated_work import (
    find_misplaced_copies,
    find_mixed_directory,
)
from greedw_daemon.system import gpus
from tests.support.ranks.shared_disk import run as run
from tests.support.ranks.shared_disk import user as user
from tests.support.ranks.shared_disk import write


def names(numbers):
    return set(map(str, numbers))


def split(seed, count, first_part):
    order = random.Random(seed).sample(range(count), count)  # noqa: S311
    return {"train": names(order[:first_part]), "val": names(order[first_part:])}


@pytest.mark.parametrize(("count", "first_part"), [(10, 8), (100, 50), (1000, 990)])
def test_different_splits_are_repeated_work_and_equal_ones_are_harmless(count, first_part):
    own, first = split(1, count, first_part), split(0, count, first_part)

    assert find_mixed_directory(own, first) == "train"
    assert find_mixed_directory(first, first) is None


@pytest.mark.parametrize(
    ("own", "first", "expected"),
    [
        pytest.param(range(20, 100), range(80), "data", id="large random subset"),
        pytest.param(range(1, 80, 2), range(0, 80, 2), None, id="divided samples"),
        pytest.param([*range(16, 24), *range(8)], range(16), None, id="padded batch"),
        pytest.param(["config", "rng_1", "log_1"], ["config", "rng_0"], None, id="checkpoint"),
        pytest.param(range(80), ["index"], None, id="one producer"),
    ],
)
def test_added_files_are_repeated_work_only_if_most_files_are_repeated(own, first, expected):
    assert find_mixed_directory({"data": names(own)}, {"data": names(first)}) == expected


def test_divided_work_with_equal_names_in_several_directories_is_accepted():
    own, first = {"a": {"1"}, "b": {"0"}, "rank1": {"2"}}, {"a": {"0"}, "b": {"1"}, "rank0": {"2"}}
    assert find_mixed_directory(own, first) is None


@pytest.mark.parametrize(("contents", "expected"), [("1212", "a"), ("1234", None), ("1111", None)])
def test_only_distinct_copies_in_other_directories_are_repeated_work(contents, expected):
    for name, content in zip(("a/1", "b/2", "b/1", "a/2"), contents, strict=True):
        write(name, content)
    own, first = {"a": {"1"}, "b": {"2"}}, {"a": {"2"}, "b": {"1"}}
    assert find_misplaced_copies(own, first) == expected


SPLITTING = """
    import random
    order = random.Random({seed}).sample(range(20), 20)
    copies = [f"{{part}}/{{n}}" for n, part in zip(order, ["train"] * 15 + ["val"] * 5)]
    commands = [f"{command} $PWD/all/{{os.path.basename(one)}} data/{{one}}" for one in copies]
    barrier()
    while rank != {first} and not os.path.exists("done"):
        time.sleep(0.02)
    os.system("mkdir -p data/train data/val; " + "; ".join(commands))
    write("done", "")
    barrier()
"""


@pytest.mark.slow
@pytest.mark.parametrize(("first", "command"), [(0, "cp"), (1, "cp"), (0, "ln -s"), (1, "ln -sf")])
def test_random_split_by_a_child_process_ends_the_run(run, first, command):
    for number in range(20):
        write(f"all/{number}", str(number))
    source = SPLITTING.format(seed="rank", first=first, command=command)

    (failure,) = run(source, statuses=[0, 1]).messages

    assert "project/data/train is a mixture" in failure.text
    assert "test RANK" in failure.hint


@pytest.mark.slow
@pytest.mark.parametrize("first", [0, 1])
def test_equal_split_by_a_child_process_continues_also_in_a_second_run(run, first):
    for number in range(20):
        write(f"all/{number}", str(number))
    source = SPLITTING.format(seed=5, first=first, command="cp")
    for _ in range(2):
        assert run(source).messages == []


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


@pytest.mark.slow
def test_divided_work_continues_if_it_replaces_most_files_of_the_user(run):
    for number in range(40):
        write(f"features/sample{number + 100}", "old")
    source = """
        barrier()
        for number in range(rank, 60, 2):
            write(f"features/sample{number + 100}", "new")
        barrier()
        assert list(map(read, glob.glob("features/*"))) == ["new"] * 60
    """
    assert run(source).messages == []
