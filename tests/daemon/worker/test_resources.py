"""Worker resources derived from the settings."""

import os
from pathlib import Path

import pytest

from greedw_daemon.configuration.options import parse_settings
from greedw_daemon.system.cgroup_limits import cpu_quota, default_threads, free_bytes, processors
from greedw_daemon.worker.hosting.process import worker_environment
from greedw_daemon.worker.resources import WorkerResources, resolve_threads
from greedw_p2p.errors import ConfigError

DEFAULT_ENVIRONMENT = {"GREEDW_CONFIG": os.devnull, "GREEDW_STATE_DIR": "/nowhere"}


@pytest.mark.parametrize(
    ("variable", "threads"), [("1", 1), ("2,1", 2), ("64", 7), ("0", 7), ("", 7), ("many", 7)]
)
def test_default_threads_respect_the_daemons_openmp_limit(
    monkeypatch: pytest.MonkeyPatch, variable: str, threads: int
) -> None:
    monkeypatch.setattr("greedw_daemon.worker.resources.default_threads", lambda: 7)
    monkeypatch.setenv("OMP_NUM_THREADS", variable)
    assert (resolve_threads(0), resolve_threads(3)) == (threads, 3)


def test_job_uses_available_cores_unless_configured(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("OMP_NUM_THREADS", raising=False)
    settings = parse_settings([], DEFAULT_ENVIRONMENT)
    loaders = max(processors() // 2, 2)
    assert settings.worker_resources == WorkerResources(loaders=loaders, device="auto", python=None)
    assert resolve_threads(settings.threads) == default_threads()
    configured = parse_settings(["--threads", "3"], DEFAULT_ENVIRONMENT | {"GREEDW_LOADERS": "0"})
    assert resolve_threads(configured.threads) == 3
    assert configured.worker_resources.loaders == 0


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
def test_default_threads_follow_cores_and_quota_and_leave_one_core_on_larger_machines(
    monkeypatch: pytest.MonkeyPatch,
    tmp_path: Path,
    processors: int,
    per_core: int,
    quota: str,
    threads: int,
) -> None:
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: set(range(processors)))
    for number in range(processors):
        directory = tmp_path / f"cpu{number}" / "topology"
        directory.mkdir(parents=True)
        (directory / "thread_siblings_list").write_text(
            f"{number % (processors // per_core)},...\n"
        )
    (tmp_path / "own").write_text("0::/\n")
    (tmp_path / "cpu.max").write_text(f"{quota} 100000\n")
    assert default_threads(tmp_path, tmp_path / "own", tmp_path) == threads


def test_openmp_wait_policy_is_passive_unless_user_sets_it(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.delenv("OMP_WAIT_POLICY", raising=False)
    assert "OMP_WAIT_POLICY" not in worker_environment(1)
    assert worker_environment(2)["OMP_WAIT_POLICY"] == "PASSIVE"
    monkeypatch.setenv("OMP_WAIT_POLICY", "ACTIVE")
    assert worker_environment(2)["OMP_WAIT_POLICY"] == "ACTIVE"


def test_interpreter_path_is_relative_to_config_file_and_not_resolved(
    tmp_path: Path,
) -> None:
    (tmp_path / "greedw.toml").write_text('python = "env/bin/python"\ndevice = "cuda:1"')
    configured = parse_settings([], {"GREEDW_CONFIG": str(tmp_path / "greedw.toml")})
    assert configured.worker_resources.python == str(tmp_path / "env/bin/python")
    assert configured.device == "cuda:1"


@pytest.mark.parametrize(
    "device", ["gpu", "cuda:", "cuda:x", "CPU ", "meta", "cuda:128", "cuda:256", "cuda:01", "mps:1"]
)
def test_invalid_device_is_rejected_with_valid_examples(device: str) -> None:
    with pytest.raises(ConfigError, match=r"--device .* is not a valid device") as caught:
        parse_settings(["--device", device], DEFAULT_ENVIRONMENT)
    assert "cuda:0" in caught.value.hint


@pytest.mark.parametrize("device", ["cuda", "cuda:0", "cuda:127", "xpu", "xpu:1", "mps"])
def test_gpus_of_all_vendors_are_accepted(device: str) -> None:
    assert parse_settings(["--device", device], DEFAULT_ENVIRONMENT).device == device


def test_cgroup_v2_limits_restrict_processors_and_free_memory(tmp_path: Path) -> None:
    own, service = tmp_path / "own", tmp_path / "groups" / "system" / "greedwd"
    own.write_text("1:name=old:/elsewhere\n0::/system/greedwd\n")
    service.mkdir(parents=True)
    assert processors(tmp_path / "groups", own) == len(os.sched_getaffinity(0))
    assert free_bytes(tmp_path / "groups", own) is None
    (service / "cpu.max").write_text("max 100000\n")
    (service.parent / "cpu.max").write_text("150000 100000\n")
    assert processors(tmp_path / "groups", own) == 1
    assert cpu_quota(tmp_path / "groups", own) == 1.5
    (service / "memory.max").write_text("max\n")
    for name, text in (("max", "5000"), ("current", "4500"), ("stat", "anon 1\ninactive_file 300")):
        (service.parent / f"memory.{name}").write_text(text)
    assert free_bytes(tmp_path / "groups", own) == 800


def test_cgroup_v1_quota_restricts_processors(tmp_path: Path) -> None:
    own, service = tmp_path / "own", tmp_path / "groups" / "cpu" / "greedwd"
    own.write_text("3:memory:/elsewhere\n1:cpu,cpuacct:/greedwd\n0::/\n")
    service.mkdir(parents=True)
    (service / "cpu.cfs_period_us").write_text("100000\n")
    (service / "cpu.cfs_quota_us").write_text("-1\n")
    assert processors(tmp_path / "groups", own) == len(os.sched_getaffinity(0))
    (service / "cpu.cfs_quota_us").write_text("190000\n")
    assert processors(tmp_path / "groups", own) == 1


def test_memory_high_is_a_limit_and_all_file_pages_but_shared_memory_are_free(
    tmp_path: Path,
) -> None:
    (tmp_path / "own").write_text("0::/\n")
    stat = "anon 1000\nfile 4000\nshmem 500\ninactive_file 300\nactive_file 3200\n"
    for name, text in (("max", "8000"), ("high", "max"), ("current", "5000"), ("stat", stat)):
        (tmp_path / f"memory.{name}").write_text(text)
    assert free_bytes(tmp_path, tmp_path / "own") == 6500
    (tmp_path / "memory.high").write_text("6000\n")
    assert free_bytes(tmp_path, tmp_path / "own") == 4500


def test_cgroup_v1_limit_restricts_free_memory(tmp_path: Path) -> None:
    own, service = tmp_path / "own", tmp_path / "memory" / "greedwd"
    own.write_text("3:memory:/greedwd\n1:cpu,cpuacct:/elsewhere\n0::/\n")
    service.mkdir(parents=True)
    (service / "memory.usage_in_bytes").write_text("4500\n")
    (service / "memory.stat").write_text(
        "active_file 7\ntotal_active_file 200\ntotal_inactive_file 100\n"
    )
    (service / "memory.limit_in_bytes").write_text("9223372036854771712\n")
    assert free_bytes(tmp_path, own) is None
    (service / "memory.limit_in_bytes").write_text("5000\n")
    assert free_bytes(tmp_path, own) == 800
