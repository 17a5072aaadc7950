"""The user service of ``greedw up``, with fakes of systemd's programs.

``tests/shell/user_services.py`` has the tests with a real systemd.
"""

import os
import subprocess

import pytest

from greedw_cli.machine.service import host_id
from greedw_cli.setup import user_service
from greedw_cli.setup.user_service import SCRIPT, UserService
from greedw_daemon.system import proc_files
from greedw_daemon.system.user_session import enable_lingering, outliving_logout
from greedw_p2p.errors import DaemonError

FAKE = """#!/bin/sh
call="${0##*/} $*"
echo "$call" >> "$XDG_RUNTIME_DIR/calls"
case "$call" in
    *"${FAILING:-nothing fails}"*) echo Access denied >&2; exit 1;;
    *show-user*) echo "Linger=${LINGER:-no}";;
esac
"""


@pytest.fixture
def calls(tmp_path, monkeypatch):
    """Fake a systemd user instance, and return the file that lists the calls to it."""
    (tmp_path / "systemd").mkdir()
    (tmp_path / "systemd" / "private").touch()
    for name in ("systemctl", "loginctl", "systemd-run"):
        (tmp_path / name).write_text(FAKE)
        (tmp_path / name).chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=":")
    monkeypatch.setenv("XDG_RUNTIME_DIR", str(tmp_path))
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "config"))
    monkeypatch.delenv("SLURM_JOB_ID", raising=False)
    return tmp_path / "calls"


@pytest.fixture
def directory(tmp_path, monkeypatch, calls):
    """Return a state directory that does not count as temporary."""
    monkeypatch.setattr(user_service, "_TEMPORARY", ())
    monkeypatch.setattr("tempfile.tempdir", os.devnull)
    (path := tmp_path / 'a "b" $c %h').mkdir(0o700)
    return path


def test_daemon_gets_its_exact_environment_from_a_private_file(directory, calls):
    service, secret = UserService(directory), b"hunter2 '\"$(id) %h\\\n\xff"
    variables = {"SECRET": os.fsdecode(secret), "BASH_FUNC_f%%": "() {}"}
    service.install(["env", "-0"], variables)

    subprocess.run(["sh", directory / SCRIPT], env={"NOTIFY_SOCKET": "new"}, check=True, timeout=60)
    seen = set((directory / "daemon.log").read_bytes().split(b"\0"))
    assert {b"SECRET=" + secret, b"NOTIFY_SOCKET=new", b"PWD=" + bytes(directory)} <= seen
    assert {path.stat().st_mode & 0o777 for path in directory.iterdir()} == {0o600}
    unit = service.unit.read_text()
    assert "hunter2" not in unit + calls.read_text()
    assert f'ExecStart=/bin/sh "{directory.parent}/a \\"b\\" $$c %%h/service.sh"\n' in unit
    assert f"ConditionHost={host_id()}\n" in unit
    assert "enable-linger" in calls.read_text()
    assert f"systemctl --user enable {service.unit.name}" in calls.read_text()


@pytest.mark.parametrize(
    ("failing", "remedy"),
    [
        ("enable-linger", "sudo loginctl enable-linger"),
        ("systemd-run", "greedw up --foreground"),
        ("--user enable", "repeat greedw up"),
    ],
)
def test_refusal_names_a_remedy_and_leaves_no_files(directory, monkeypatch, failing, remedy):
    monkeypatch.setenv("FAILING", failing)
    service = UserService(directory)
    with pytest.raises(DaemonError) as raised:
        service.install(["true"], {})
    assert remedy in raised.value.hint
    assert (service.unit.exists(), list(directory.iterdir())) == (False, [])


def test_temporary_directories_and_slurm_jobs_never_reach_systemd(tmp_path, calls, monkeypatch):
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    with pytest.raises(DaemonError, match="temporary"):
        UserService(tmp_path).install(["true"], {})
    monkeypatch.setenv("SLURM_JOB_ID", "7")
    monkeypatch.setattr(proc_files, "is_in_unit", lambda *_: True)
    with pytest.raises(DaemonError, match="Slurm"):
        enable_lingering()
    assert outliving_logout(["true"]) == ["true"]
    assert not calls.exists()


def test_scope_is_used_only_with_lingering(calls, monkeypatch):
    monkeypatch.setattr(proc_files, "is_in_unit", lambda *_: True)
    assert outliving_logout(["true"]) == ["true"]
    monkeypatch.setenv("LINGER", "yes")
    assert outliving_logout(["true"])[-3:] == ["--expand-environment=no", "--", "true"]
    monkeypatch.setenv("FAILING", "--expand-environment")
    assert outliving_logout(["true"])[:3] == ["systemd-run", "--user", "--scope"]
    monkeypatch.setenv("FAILING", "--scope")
    assert outliving_logout(["true"]) == ["true"]


def test_scope_survives_the_oom_killer_where_systemd_has_that_option(calls, monkeypatch):
    monkeypatch.setattr(proc_files, "is_in_unit", lambda *_: True)
    monkeypatch.setenv("LINGER", "yes")
    assert "--property=OOMPolicy=continue" in outliving_logout(["true"])
    monkeypatch.setenv("FAILING", "--expand-environment")
    assert outliving_logout(["true"])[-3:] == ["--property=OOMPolicy=continue", "--", "true"]
    monkeypatch.setenv("FAILING", "OOMPolicy")
    assert outliving_logout(["true"])[-3:] == ["--description=greedw", "--", "true"]


def test_down_removes_only_its_own_service_even_without_systemd(greedw, directory, monkeypatch):
    own, other = UserService(directory), UserService(directory.parent)
    for service in (own, other):
        service.install(["true"], {})
    link = own.unit.parent / "default.target.wants" / own.unit.name
    link.parent.mkdir()
    link.symlink_to(own.unit)
    monkeypatch.setenv("FAILING", "systemctl")

    assert "service was removed" in greedw("down", "--state-dir", directory).out
    assert list(own.unit.parent.rglob("*.service")) == [other.unit]
    assert not (directory / SCRIPT).exists()


def test_down_warns_of_unread_states_and_deletes_no_file(greedw, tmp_path):
    names = "scripts/a-1/4.safetensors", "scripts/a-1/8.safetensors", "scripts/b-2/losses", SCRIPT
    for name in names:
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).touch()
    (warning,) = greedw("down", "--state-dir", tmp_path).err.splitlines()
    assert warning.startswith("warning: this machine has 2 kept states that the script of a-1 ")
    assert all((tmp_path / name).exists() for name in names)
