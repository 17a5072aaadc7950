"""The locks against a suspend, with stand-ins for the programs of systemd and GNOME.

``tests/shell/user_services.py`` has a test with a real logind.
"""

import asyncio
import os
import subprocess
import sys
import time
from types import SimpleNamespace

import pytest

from greedw_cli.diagnosis import suspend as diagnosis
from greedw_daemon.system import suspend
from greedw_daemon.system.suspend import SuspendInhibitor, SuspendLock
from greedw_daemon.whole_runs.host import suspend_check
from tests.support.inhibitors import Inhibitors


@pytest.fixture
def system(tmp_path, monkeypatch):
    found = Inhibitors(tmp_path)
    for name, value in found.variables.items():
        monkeypatch.setenv(name, value)
    monkeypatch.setattr(suspend, "has_battery", lambda: False)
    return found


def wait_until(condition):
    deadline_s = time.monotonic() + 60
    while not condition():
        assert time.monotonic() < deadline_s
        time.sleep(0.01)


@pytest.mark.parametrize(
    ("has_battery", "refused", "mode"),
    [(False, "nothing", "block"), (True, "nothing", "block-weak"), (True, "weak", "block")],
)
def test_locks_stop_only_the_suspend_and_are_weak_on_a_laptop(
    system, monkeypatch, has_battery, refused, mode
):
    monkeypatch.setattr(suspend, "has_battery", lambda: has_battery)
    monkeypatch.setenv("REFUSED", refused)
    lock = SuspendLock()
    wait_until(lambda: len(system.held()) == 2)
    gnome, logind = sorted(system.held().values())
    assert "--inhibit suspend --" in gnome
    assert {"--what=sleep", f"--mode={mode}"} <= set(logind.split())
    assert lock.holds_logind()
    lock.close()
    wait_until(lock.has_ended)
    assert not lock.holds_logind()
    assert not system.held()


def test_locks_end_when_their_process_is_killed(system):
    code = "from greedw_daemon.system.suspend import *; lock = SuspendLock(); input()"
    with subprocess.Popen([sys.executable, "-c", code], stdin=subprocess.PIPE) as process:
        wait_until(lambda: len(system.held()) == 2)
        process.kill()
        wait_until(lambda: not system.held())


@pytest.fixture
def locks(monkeypatch):
    """Return the list of all locks. logind refuses them after a test sets ``is_refused``."""

    class Locks(list):
        is_refused = False

    found = Locks()

    class Lock:
        def __init__(self):
            self.is_held = not found.is_refused
            found.append(self)

        def close(self):
            self.is_held = False

        def has_ended(self):
            return not self.is_held

        def holds_logind(self):
            return self.is_held

    monkeypatch.setattr(suspend, "SuspendLock", Lock)
    return found


def test_granted_lock_stays_until_the_end_of_the_work_if_its_renewal_is_refused(locks):
    clock = SimpleNamespace(now_s=0)
    inhibitor = SuspendInhibitor(lambda: clock.now_s)
    for clock.now_s in range(0, 1000, 2):
        inhibitor.update(is_working=True)
        locks.is_refused = True
    assert [lock.is_held for lock in locks] == [True, False, False, False]
    clock.now_s += 10
    inhibitor.update(is_working=False)
    assert not locks[0].is_held


def test_lock_bridges_a_pause_and_a_renewal_and_ends_after_the_work(locks):
    clock = SimpleNamespace(now_s=0)
    inhibitor = SuspendInhibitor(lambda: clock.now_s)
    for clock.now_s, is_working, held in [
        (0, False, []),
        (2, True, [True]),
        (8, False, [True]),
        (10, True, [True]),
        (302, True, [True, True]),
        (312, True, [False, True]),
        (322, False, [False, False]),
        (324, True, [False, False, True]),
    ]:
        inhibitor.update(is_working=is_working)
        assert [lock.is_held for lock in locks] == held
    inhibitor.close()
    assert not locks[-1].is_held


def test_machine_without_systemd_gets_no_lock_and_no_finding(system, tmp_path, monkeypatch):
    monkeypatch.setenv("PATH", os.devnull)
    assert SuspendLock().has_ended()
    assert not list(diagnosis.suspend_findings(tmp_path))


@pytest.mark.parametrize(
    ("variables", "is_warned"),
    [
        ({}, True),
        ({"REFUSED": "nothing"}, False),
        ({"CAN_SUSPEND": "na"}, False),
        ({"DESKTOP": "false"}, False),
        ({"DESKTOP": "false", "IDLE_ACTION": "suspend"}, True),
    ],
)
def test_refusal_is_reported_only_if_the_machine_suspends_when_idle(
    system, tmp_path, monkeypatch, variables, is_warned
):
    monkeypatch.setattr(os, "getuid", lambda: 4711)
    for name, value in ({"REFUSED": "sleep"} | variables).items():
        monkeypatch.setenv(name, value)
    advice = [finding.advice for finding in diagnosis.suspend_findings(tmp_path)]
    assert ["sudo tee /etc/polkit-1/rules.d/" in one for one in advice] == [True] * is_warned


@pytest.mark.parametrize(
    ("version", "line", "suffix"),
    [("122", 'subject.user == "ada"', ".rules"), ("0.105", "\nIdentity=unix-user:ada\n", ".pkla")],
)
def test_command_writes_the_format_of_the_installed_polkit(
    system, monkeypatch, version, line, suffix
):
    monkeypatch.setenv("POLKIT", version)
    writer, _, path = suspend.permission_command("ada").partition(" | sudo tee ")
    content = subprocess.check_output(["sh", "-c", writer], text=True, timeout=60)
    assert line in content
    assert "org.freedesktop.login1.inhibit-block-sleep" in content
    assert path.endswith(suffix)


def test_root_is_told_the_command_for_the_user_of_the_daemon(system, tmp_path, monkeypatch):
    client = SimpleNamespace(send=lambda _: SimpleNamespace(pid=os.getpid()))
    monkeypatch.setattr(diagnosis, "ControlClient", lambda *_, **__: client)
    monkeypatch.setattr(os, "getuid", lambda: 0)
    monkeypatch.setattr("psutil.Process.username", lambda _: "greedwd")
    assert not list(diagnosis.suspend_findings(tmp_path))
    monkeypatch.setenv("REFUSED", "sleep")
    (finding,) = diagnosis.suspend_findings(tmp_path)
    assert 'subject.user == "greedwd"' in finding.advice


def test_check_has_no_terminal_on_which_systemd_could_ask_for_a_password(system, tmp_path):
    (tmp_path / "systemd-inhibit").write_text("#!/bin/sh\necho Password: >/dev/tty")
    code = (
        "import os, sys; from greedw_daemon.system.suspend import is_lock_refused\n"
        "terminal = os.openpty()[1]; os.setsid(); os.open(os.ttyname(terminal), os.O_RDWR)\n"
        "open('/dev/tty').close(); print(is_lock_refused())"
    )
    assert subprocess.check_output([sys.executable, "-c", code], timeout=60) == b"True\n"


def test_refusal_is_found_at_the_start_of_work_and_forgotten_after_the_remedy(system, monkeypatch):
    clock = SimpleNamespace(now_us=0)
    monkeypatch.setattr(suspend_check, "monotonic_us", lambda: clock.now_us)
    check = suspend_check.SuspendCheck(lambda: None)

    async def remedy_after(*, is_working, intervals=0):
        clock.now_us += intervals * suspend_check.INTERVAL_US
        await check.refresh(is_working=is_working)
        await check._checks.finish()
        return check.remedy

    async def run():
        assert not await remedy_after(is_working=True)
        system.log_out()
        assert not await remedy_after(is_working=False, intervals=9)
        system.follow(await remedy_after(is_working=True))
        assert await remedy_after(is_working=False)
        assert not await remedy_after(is_working=False, intervals=1)

    asyncio.run(run())
