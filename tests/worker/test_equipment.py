"""What the settings give to a worker."""

import os
from pathlib import Path

import pytest

from greedw_daemon.configuration.options import parse_settings
from greedw_daemon.worker.cgroup_limits import default_threads, free_bytes, processors
from greedw_daemon.worker.hosting.process import worker_environment
from greedw_daemon.worker.resources import WorkerResources, resolve_threads
from greedw_p2p.errors import ConfigError

UNTOLD = {"GREEDW_CONFIG": os.devnull, "GREEDW_STATE_DIR": "/nowhere"}


def test_a_job_gets_the_cores_that_are_there_until_told_otherwise() -> None:
    settings = parse_settings([], UNTOLD)
    loaders = max(processors() // 2, 2)
    assert settings.worker_resources == WorkerResources(loaders=loaders, device="auto", python=None)
    assert resolve_threads(settings.threads) == default_threads()
    told = parse_settings(["--threads", "3"], UNTOLD | {"GREEDW_LOADERS": "0"})
    assert resolve_threads(told.threads) == 3
    assert told.worker_resources.loaders == 0


@pytest.mark.parametrize(
    ("processors", "per_core", "quota", "threads"),
    [
        (1, 1, "max", 1),
        (2, 1, "max", 2),
        (2, 2, "max", 1),
        (3, 1, "max", 3),
        (8, 2, "max", 3),
        (16, 1, "max", 15),
        (128, 2, "max", 16),
        (64, 1, "250000", 2),
        (64, 1, "50000", 1),
        (64, 1, "800000", 7),
    ],
)
def test_usual_threads_are_the_cores_within_the_quota_of_which_a_larger_machine_keeps_one(
    monkeypatch: pytest.MonkeyPatch,
    tmp_path: Path,
    processors: int,
    per_core: int,
    quota: str,
    threads: int,
) -> None:
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: set(range(processors)))
    for number in range(processors):
        folder = tmp_path / f"cpu{number}" / "topology"
        folder.mkdir(parents=True)
        (folder / "thread_siblings_list").write_text(f"{number % (processors // per_core)},...\n")
    (tmp_path / "own").write_text("0::/\n")
    (tmp_path / "cpu.max").write_text(f"{quota} 100000\n")
    assert default_threads(tmp_path, tmp_path / "own", tmp_path) == threads


def test_threads_of_a_worker_wait_patiently_unless_its_user_says_otherwise(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.delenv("OMP_WAIT_POLICY", raising=False)
    assert "OMP_WAIT_POLICY" not in worker_environment(1)
    assert worker_environment(2)["OMP_WAIT_POLICY"] == "PASSIVE"
    monkeypatch.setenv("OMP_WAIT_POLICY", "ACTIVE")
    assert worker_environment(2)["OMP_WAIT_POLICY"] == "ACTIVE"


def test_interpreter_is_found_from_the_file_that_names_it_and_a_link_stays_one(
    tmp_path: Path,
) -> None:
    (tmp_path / "greedw.toml").write_text('python = "env/bin/python"\ndevice = "cuda:1"')
    told = parse_settings([], {"GREEDW_CONFIG": str(tmp_path / "greedw.toml")})
    assert told.worker_resources.python == str(tmp_path / "env/bin/python")
    assert told.device == "cuda:1"


@pytest.mark.parametrize("device", ["gpu", "cuda:", "cuda:x", "CPU ", "meta"])
def test_a_device_that_is_none_is_refused_with_those_that_are(device: str) -> None:
    with pytest.raises(ConfigError, match=r"--device .* is no device") as caught:
        parse_settings(["--device", device], UNTOLD)
    assert "cuda:0" in caught.value.hint


def test_limits_of_a_container_or_service_count_as_those_of_the_machine(tmp_path: Path) -> None:
    own, service = tmp_path / "own", tmp_path / "groups" / "system" / "greedwd"
    own.write_text("1:name=old:/elsewhere\n0::/system/greedwd\n")
    service.mkdir(parents=True)
    assert processors(tmp_path / "groups", own) == len(os.sched_getaffinity(0))
    assert free_bytes(tmp_path / "groups", own) is None
    (service / "cpu.max").write_text("max 100000\n")
    (service.parent / "cpu.max").write_text("150000 100000\n")
    assert processors(tmp_path / "groups", own) == 1
    (service / "memory.max").write_text("max\n")
    for name, text in (("max", "5000"), ("current", "4500"), ("stat", "anon 1\ninactive_file 300")):
        (service.parent / f"memory.{name}").write_text(text)
    assert free_bytes(tmp_path / "groups", own) == 800


def test_quotas_of_control_groups_of_the_first_version_count_as_well(tmp_path: Path) -> None:
    own, service = tmp_path / "own", tmp_path / "groups" / "cpu" / "greedwd"
    own.write_text("3:memory:/elsewhere\n1:cpu,cpuacct:/greedwd\n0::/\n")
    service.mkdir(parents=True)
    (service / "cpu.cfs_period_us").write_text("100000\n")
    (service / "cpu.cfs_quota_us").write_text("-1\n")
    assert processors(tmp_path / "groups", own) == len(os.sched_getaffinity(0))
    (service / "cpu.cfs_quota_us").write_text("190000\n")
    assert processors(tmp_path / "groups", own) == 1
