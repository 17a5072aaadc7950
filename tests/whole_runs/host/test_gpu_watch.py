"""A GPU's readings, and the decision that another program occupies it."""

import asyncio
import threading
from types import SimpleNamespace

import pytest

from greedw_daemon.system import gpus
from greedw_daemon.system.gpu_reading import read_gpu
from greedw_daemon.whole_runs.host import device_monitor
from greedw_daemon.whole_runs.origin import gpu_requests
from greedw_p2p.cluster.whole_runs.gpu_watch import (
    NOTICE_US,
    OUTDATED_US,
    RELEASE_US,
    RENEWAL_US,
    GpuReading,
    GpuWatch,
)
from greedw_p2p.cluster.whole_runs.placement import KnownHost
from greedw_p2p.cluster.whole_runs.records import GIB, GpuUsage, HostDevice, HostReport
from greedw_p2p.cluster.whole_runs.sent_run import HostChoice, SentPhase
from greedw_p2p.limits import MIB
from tests.support.nvidia_driver import driver as driver

SECOND_US = 1_000_000


def read(watch, used_mib, at_us=0, *, load=0, total_mib=24576):
    reading = GpuReading("RTX", total_mib * MIB, used_mib * MIB, load)
    watch.record(reading, queried_us=at_us, now_us=at_us)
    return watch.usage


@pytest.mark.parametrize(
    ("used_mib", "total_mib", "other_bytes"),
    [(400, 12288, 0), (1000, 2048, 0), (8192, 24576, 0), (8200, 24576, 8 * GIB)],
)
def test_gpu_is_occupied_above_a_third_and_above_a_display(used_mib, total_mib, other_bytes):
    assert read(GpuWatch(), used_mib, total_mib=total_mib).other_bytes == other_bytes


def test_memory_of_an_own_run_is_no_occupation_and_delays_the_next_start_until_it_is_free():
    watch = GpuWatch()
    watch.note_own_use(0)
    assert read(watch, 20480) == GpuUsage(20 * GIB, 0, 0)
    assert not watch.delays_starts(1)
    assert read(watch, 20480, SECOND_US).other_bytes == 0
    assert watch.delays_starts(SECOND_US)
    read(watch, 300, 2 * SECOND_US)
    assert not watch.delays_starts(2 * SECOND_US)


def test_memory_that_stays_after_an_own_run_is_an_occupation_and_delays_starts_only_once():
    watch = GpuWatch()
    watch.note_own_use(0)
    assert read(watch, 20480, RELEASE_US).other_bytes == 20 * GIB
    assert watch.delays_starts(RELEASE_US + NOTICE_US - 1)
    assert read(watch, 22528, RELEASE_US + NOTICE_US).other_bytes == 22 * GIB
    assert not watch.delays_starts(RELEASE_US + NOTICE_US)


def test_occupation_can_only_shrink_during_an_own_run():
    watch = GpuWatch()
    read(watch, 10240)
    watch.note_own_use(1)
    assert [read(watch, used, 1).other_bytes for used in (20480, 2048, 20480)] == [10 * GIB, 0, 0]


def test_gpu_without_an_answer_is_free():
    watch = GpuWatch()
    read(watch, 20480)
    watch.record(None, queried_us=1, now_us=1)
    assert watch.usage is None


def test_small_changes_leave_the_reported_values():
    watch = GpuWatch()
    readings = (4350, 96), (4360, 94), (4100, 100), (4500, 91)
    assert len({read(watch, used, load=load) for used, load in readings}) == 1
    assert read(watch, 0, load=0) == GpuUsage(0, 0, 0)


def test_query_is_due_only_before_a_start_after_an_own_run_and_for_a_request():
    watch = GpuWatch()
    read(watch, 0)
    assert not watch.is_query_due(10**12, has_ready_run=False)
    assert watch.is_query_due(SECOND_US, has_ready_run=True)
    watch.note_request(RENEWAL_US - 1)
    assert not watch.is_query_due(10**12, has_ready_run=False)
    watch.note_request(RENEWAL_US)
    assert watch.is_query_due(RENEWAL_US, has_ready_run=False)
    assert not watch.is_outdated(RENEWAL_US)
    read(watch, 0, RENEWAL_US)
    assert not watch.is_query_due(10**12, has_ready_run=False)
    watch.note_own_use(10**12)
    assert not watch.is_query_due(10**12, has_ready_run=False)
    assert watch.is_query_due(10**12 + 1, has_ready_run=False)


def test_reading_is_that_of_the_own_gpu(driver):
    driver.install(("RTX, Ti", 8), ("RTX, Ti", 8))
    driver.use(2, slot=1)
    second = {gpus.GPUS_VARIABLE: "1"}
    assert read_gpu("auto", second) == GpuReading("RTX, Ti", 8 * MIB, 2 * MIB, 97)
    driver.report(1, memory_used="[N/A]", utilization_gpu="[N/A]")
    assert read_gpu("auto", second) == GpuReading("RTX, Ti", 8 * MIB, 0, None)
    driver.report(1, uuid="Failed to initialize NVML")
    assert read_gpu("auto", second) is None


def test_suspended_gpu_is_idle_without_a_query(driver):
    driver.install(("RTX", 8))
    driver.use(2)
    driver.set_power("active")
    assert read_gpu("auto", {}).used_bytes == 2 * MIB
    queries = driver.queries()
    driver.set_power("suspended")
    assert read_gpu("auto", {}) == GpuReading("RTX", 8 * MIB, 0, 0)
    assert driver.queries() == queries


@pytest.mark.parametrize(
    ("name", "uuid", "description", "usage"),
    [
        ("NVIDIA GB10", "GPU-a", "NVIDIA GB10, 120 GB", GpuUsage(6 * GIB)),
        ("Orin (nvgpu)", "36baf986-26a8", "Orin (nvgpu), 120 GB", GpuUsage(6 * GIB)),
        ("NVIDIA H100", "GPU-a", "NVIDIA H100", None),
    ],
)
def test_gpu_without_own_memory_keeps_its_name_and_an_integrated_one_has_main_memory(
    driver, monkeypatch, name, uuid, description, usage
):
    driver.install((name, None))
    driver.report(0, uuid=uuid)
    memory = SimpleNamespace(total=120 * GIB, available=114 * GIB, free=GIB)
    monkeypatch.setattr("psutil.virtual_memory", lambda: memory)
    monitor = device_monitor.HostDeviceMonitor(lambda: None)
    asyncio.run(monitor.detect("auto", is_used=False))
    assert (monitor.device.description, monitor.device.usage) == (description, usage)


def test_idle_host_makes_no_query_until_a_request(driver, monkeypatch):
    driver.install(("RTX", 8192))
    clock = SimpleNamespace(now_us=0)
    monkeypatch.setattr(device_monitor, "monotonic_us", lambda: clock.now_us)

    async def run():
        answered = asyncio.Event()
        monitor = device_monitor.HostDeviceMonitor(answered.set)
        await monitor.detect("auto", is_used=False)
        driver.use(7168)
        for clock.now_us in range(0, 3600 * SECOND_US, 10 * SECOND_US):
            await monitor.refresh(is_used=False, has_ready_run=False)
            assert not monitor._queries
        assert (monitor.device.is_outdated, monitor.device.other_bytes) == (True, 0)
        monitor.request_reading()
        await monitor.refresh(is_used=False, has_ready_run=False)
        await asyncio.wait_for(answered.wait(), 60)
        assert (monitor.device.is_outdated, monitor.device.other_bytes) == (False, 7 * GIB)

    asyncio.run(run())


def test_origin_asks_only_possible_hosts_and_waits_once_for_a_silent_one(monkeypatch):
    clock, asked = SimpleNamespace(now_s=0.0), []

    async def sleep(_):
        clock.now_s += 0.5

    monkeypatch.setattr(gpu_requests, "time", SimpleNamespace(monotonic=lambda: clock.now_s))
    monkeypatch.setattr(gpu_requests, "asyncio", SimpleNamespace(sleep=sleep))
    gpu = HostReport(HostDevice(has_gpu=True, is_outdated=True))
    reports = {"attic": HostReport(HostDevice()), "desk": gpu, "laptop": gpu}
    hosts = {name: KnownHost(name, report) for name, report in reports.items()}
    requests = gpu_requests.GpuRequests(lambda: hosts, lambda node, _: asked.append(node))
    waiting = SimpleNamespace(phase=SentPhase.QUEUED, choice=HostChoice(without=("laptop",)))
    running = SimpleNamespace(phase=SentPhase.RUNNING, choice=HostChoice())
    for _ in range(2):
        requests.ask_for_waiting([waiting, running])
    assert asked == ["desk"]
    for _ in range(2):
        asyncio.run(requests.refresh())
        assert clock.now_s == 2
    assert asked == ["desk", "laptop"] * 2


@pytest.mark.parametrize(
    ("device", "text"),
    [
        (HostDevice(cores=8), "CPU, 8 cores"),
        (HostDevice(has_gpu=True), "GPU"),
        (HostDevice(True, 24 * GIB, name="RTX\n\x1b\u202e 3090"), "RTX 3090, 24 GB"),
        (HostDevice(True, name="x" * 99), "x" * 64),
    ],
)
def test_description_is_one_short_line(device, text):
    assert device.description == text


def refresh_three_times(monkeypatch, *, has_driver):
    """Return the number of queries and the device, with a driver that hangs after one answer."""
    queries, is_over, clock = [], threading.Event(), iter(range(0, 10**12, OUTDATED_US))

    def read_once(*_):
        queries.append(None)
        if len(queries) > 1:
            is_over.wait(60)
        return GpuReading("RTX", 8 * GIB, 0, 0)

    async def run():
        monitor = device_monitor.HostDeviceMonitor(lambda: None)
        await monitor.detect("auto", is_used=False)
        for _ in range(3):
            await monitor.refresh(is_used=False, has_ready_run=True)
        assert not monitor.delays_starts
        is_over.set()
        await monitor.close()
        return monitor.device

    monkeypatch.setattr(device_monitor, "uses_gpu", lambda *_: True)
    monkeypatch.setattr(device_monitor, "has_nvidia_smi", lambda: has_driver)
    monkeypatch.setattr(device_monitor, "read_gpu", read_once)
    monkeypatch.setattr(device_monitor, "monotonic_us", lambda: next(clock))
    device = asyncio.run(run())
    return len(queries), device.description


def test_hanging_driver_gets_one_query_and_blocks_no_start(monkeypatch):
    queries, description = refresh_three_times(monkeypatch, has_driver=True)
    assert queries <= 2  # a loaded machine may not have started the thread
    assert description == "RTX, 8 GB"


def test_machine_without_nvidia_smi_is_not_polled(monkeypatch):
    assert refresh_three_times(monkeypatch, has_driver=False) == (0, "GPU")
