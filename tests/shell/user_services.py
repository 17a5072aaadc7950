"""``greedw up`` on hosts with a real systemd, whose logind kills a login's processes at its end.

``make services`` runs these tests in order, because they take too long for CI. They need root,
cgroup2, and Debian's dbus-user-session, libpam-systemd and polkitd.
"""

import io
import json
import shlex
import shutil
import sys
import zipfile
from pathlib import Path

import pytest

from greedw_cli.setup.build_wheel import own_wheel
from greedw_p2p.errors import Exit
from tests.slurm.slurm_cluster import wait_for
from tests.support.shell.installation import ENVIRONMENT, HOSTILE_HOME, pack_dependencies
from tests.support.ssh_hosts import SYSTEM_PATH, Machine, ssh_machines

AWKWARD = "hunter2 '$HOME\" %h\\\n"
DENY_ALL = "polkit.addRule(function () { return polkit.Result.NO; });"

BACKGROUND = """
import os, subprocess
from greedw_daemon.system.user_session import outliving_logout
file = os.open("seen", os.O_CREAT | os.O_WRONLY)
command = ["sh", "-c", f'echo $$ "$0" $WORD >&{file}; exec sleep 600', "${HOME}"]
quiet = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.DEVNULL)
print(subprocess.Popen(["sleep", "600"], start_new_session=True, **quiet).pid)
print(subprocess.Popen(outliving_logout(command), pass_fds=[file], **quiet).pid)
subprocess.run("until [ -s seen ]; do sleep 0.1; done", shell=True, timeout=60)
"""


@pytest.fixture(scope="module")
def machines(tmp_path_factory):
    """Yield a laptop without systemd, and two hosts with it."""
    directory, wheels = tmp_path_factory.mktemp("machines"), tmp_path_factory.mktemp("wheels")
    wheels.chmod(0o755)
    path = f"{Path(sys.executable).parent}:{SYSTEM_PATH}"
    variables = {"PATH": path, "PYTHONPATH": "/home/ada/source"}
    laptop = Machine("laptop", is_bare=False, variables=variables)
    hosts = Machine("desk", has_systemd=True), Machine("shed", HOSTILE_HOME, has_systemd=True)
    with ssh_machines(directory, [laptop, *hosts], wheels):
        pack_dependencies(wheels)
        with zipfile.ZipFile(io.BytesIO(own_wheel().archive())) as archive:
            archive.extractall(laptop.files / "source")
        laptop.output(
            "cd /sys/class && mount -t tmpfs none power_supply && mkdir power_supply/BAT0 && "
            "echo Battery > power_supply/BAT0/type"
        )
        yield laptop, *hosts
    shutil.rmtree(directory)
    shutil.rmtree(wheels)


def shown(machine, line):
    result = machine.run(line)
    sys.stdout.write(f"{machine.name}$ {line}\n{result.stderr}{result.stdout}")
    assert result.returncode == 0
    return result.stderr + result.stdout


def status_of(machine, options=""):
    return json.loads(machine.run(f"greedw {options} status --json").stdout or "{}")


def units_of(machine):
    return sorted((machine.files / ".config").rglob("greedwd*"))


def wait_for_logout(machine):
    wait_for(lambda: not machine.output("loginctl list-sessions --no-legend"), "the logout")


def wait_for_member(machine, options=""):
    wait_for(lambda: status_of(machine, options).get("state") == "member", machine.name)


def test_daemon_survives_the_logout_and_gets_the_vote_of_a_laptop(machines):
    laptop, desk, _ = machines
    (desk.files / ".bashrc").write_text(f"export UV_AWKWARD={shlex.quote(AWKWARD)}\n")
    output = shown(laptop, "greedw up --yes desk")
    assert "the daemon of laptop does not return after a reboot" in output
    assert "is a member, and starts at boot" in output
    assert "laptop has a battery" in output
    assert "desk has the tie-breaking vote and must stay on" in output
    wait_for_logout(desk)
    pid = status_of(desk)["pid"]
    assert "daemon started" in desk.output("greedw logs")
    laptop.output("greedw up --tie-breaker laptop")
    assert "laptop has the tie-breaking vote" in shown(laptop, "greedw up --yes desk")
    assert status_of(desk)["pid"] == pid
    assert "desk has the tie-b" in shown(laptop, "greedw up --tie-breaker ada@desk.lan")


def test_whole_run_survives_a_crash_of_its_hosts_service(machines):
    laptop, desk, _ = machines
    command = "touch $HOME/started; until [ -e $HOME/go ]; do sleep 0.1; done; hostname > result"
    line = f"mkdir project && cd project && greedw run --on desk --detach sh -c '{command}'"
    run = laptop.output(line).strip()
    wait_for((desk.files / "started").exists, "the command")
    desk.output(f"kill -9 {status_of(desk)['pid']}")
    wait_for_member(desk)
    desk.output("touch go")
    assert laptop.output(f"greedw run --attach {run} && cat project/result") == "desk\n"


def test_lock_against_a_suspend_needs_the_permission_and_ends_with_the_run(machines):
    laptop, desk, _ = machines
    if not desk.user_id:
        pytest.skip("root needs no permission")

    def evaluate(expression):
        code = f"from greedw_daemon.system.suspend import *; print({expression})"
        return desk.output(f"{ENVIRONMENT}/bin/python -c {shlex.quote(code)}").strip()

    def locks():
        return desk.output("systemd-inhibit --list").count("A training is running")

    assert evaluate("is_lock_refused()") == "True"
    writer, _, path = evaluate("permission_command('ada')").partition(" | sudo tee ")
    (desk.files.parent / ".system" / "rules" / Path(path).name).write_text(desk.output(writer))
    wait_for(lambda: evaluate("is_lock_refused()") == "False", "the permission")
    command = "until [ -e $HOME/end ]; do sleep 0.1; done"
    laptop.output(f"mkdir long && cd long && greedw run --on desk --detach sh -c '{command}'")
    wait_for(locks, "a lock")
    desk.output(f"kill -9 {status_of(desk)['pid']}")
    wait_for_member(desk)
    wait_for(lambda: locks() == 2, "the locks of the daemon and of the supervisor")
    desk.output("touch end")
    wait_for(lambda: not locks(), "the release")


def test_refused_lingering_is_reported_and_the_remedy_works(machines):
    laptop, _, shed = machines
    rule = shed.files.parent / ".system" / "rules" / "00-deny.rules"
    rule.write_text(DENY_ALL)
    output = shown(laptop, "greedw up --yes shed")
    assert "shed: warning: the daemon of shed does not return after a reboot" in output
    assert "sudo loginctl enable-linger ada" in output
    wait_for_logout(shed)
    assert (shed.run("greedw status").returncode, units_of(shed)) == (Exit.NOT_RUNNING, [])
    shown(shed, "UV_EARLIER=1 greedw up")  # outside any login
    rule.unlink()
    assert "and starts at boot" in shown(laptop, "greedw up --yes shed")
    assert "UV_EARLIER=1" in shed.output(f"cat /proc/{status_of(shed)['pid']}/environ")


def test_daemons_return_after_a_reboot_with_their_environment(machines):
    _, desk, shed = machines
    shown(desk, "nice -n 3 taskset -c 0 greedw up --state-dir second")
    for machine in (desk, shed):
        machine.reboot()
    wait_for_member(desk)
    wait_for_member(shed)
    wait_for_member(desk, "--state-dir second")
    assert f"UV_AWKWARD={AWKWARD}\0" in desk.output(f"cat /proc/{status_of(desk)['pid']}/environ")
    assert not [unit for unit in units_of(desk) if unit.is_file() and "hunter" in unit.read_text()]
    second = status_of(desk, "--state-dir second")["pid"]
    assert desk.output(f"taskset -p {second}; ps -o ni= {second}").split()[-2:] == ["1", "3"]
    shown(desk, "greedw down --state-dir second")


def test_service_follows_a_crash_a_shutdown_a_failed_start_and_an_upgrade(machines):
    laptop, desk, shed = machines
    pid = status_of(shed)["pid"]
    shed.output(f"kill -9 {pid}")
    wait_for_member(shed)
    assert "next boot" in shown(shed, "greedw shutdown")
    state = f"XDG_RUNTIME_DIR=/run/user/$UID systemctl --user is-active {units_of(shed)[0].name}"
    wait_for(lambda: shed.run(state).stdout == "inactive\n", "the end of the service")
    assert "daemon stopped" in shed.output("greedw logs")
    failed = shed.run("greedw up --listen 0.0.0.0:22")
    assert ("cannot listen" in failed.stderr, units_of(shed)) == (True, []), failed
    shown(shed, "greedw up")
    assert "Restarting" in shown(shed, "greedw up --name barn")
    pid = status_of(desk)["pid"]
    (laptop.files / "source" / "greedw_daemon" / "addition.py").write_text("")
    target = json.loads(laptop.output("greedw upgrade --yes --json desk shed"))["target"]
    assert (status_of(desk)["build"], status_of(desk)["pid"]) == (target, pid)


def test_wrapped_command_survives_the_logout_unchanged(machines):
    laptop, desk, _ = machines
    (desk.files / "start.py").write_text(BACKGROUND)
    plain, wrapped = laptop.output(f"ssh desk WORD=kept {ENVIRONMENT}/bin/python start.py").split()
    wait_for_logout(desk)
    assert [desk.run(f"kill {pid}").returncode for pid in (plain, wrapped)] == [1, 0]
    assert (desk.files / "seen").read_text() == f"{wrapped} ${{HOME}} kept\n"


def test_shell_in_another_network_namespace_gets_no_service(machines):
    _, desk, _ = machines
    line = "ip link set lo up && greedw up && greedw down"
    isolated = "GREEDW_STATE_DIR=third unshare --map-current-user --keep-caps --net sh -c"
    assert "this shell's network" in shown(desk, f"{isolated} '{line}'")


def test_down_removes_the_services(machines):
    laptop, *hosts = machines
    shown(laptop, "greedw down desk shed")
    for host in hosts:
        assert (host.run("greedw status").returncode, units_of(host)) == (Exit.NOT_RUNNING, [])
        assert not list(host.files.rglob("service.sh"))
