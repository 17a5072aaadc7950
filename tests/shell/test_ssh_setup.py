"""``up``, ``upgrade`` and ``down`` with hosts, and the tutorial, on machines with a real sshd."""

import io
import json
import re
import shutil
import sys
import zipfile
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import pytest

from greedw_cli.setup.build_wheel import own_wheel
from greedw_cli.setup.ssh_connection import check_hosts
from greedw_p2p.errors import DaemonError, Exit
from tests.support.shell.installation import ENVIRONMENT, HOSTILE_HOME, pack_dependencies
from tests.support.ssh_hosts import SYSTEM_PATH, Machine, documented_commands, ssh_machines

MBIT: Final = 100.0
"""A typical home network. On faster links the tutorial's job would saturate the CPUs throughout."""

CONFIRM: Final = "[y/N]"
LONG_JOB: Final = "greedw train mnist-2nn --together --epochs 1000 --detach"

Machines = dict[str, Machine]


@pytest.fixture(scope="module")
def machines(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Machines]:
    """Yield two bare machines, and ``attic``, which runs a copy of the source in its home."""
    directory, wheels = tmp_path_factory.mktemp("machines"), tmp_path_factory.mktemp("wheels")
    wheels.chmod(0o755)
    variables = {
        "PATH": f"{Path(sys.executable).parent}:{SYSTEM_PATH}",
        "PYTHONPATH": "/home/ada/source",
    }
    attic = Machine("attic", is_bare=False, variables=variables)
    machines = [attic, Machine("desk"), Machine("shed", home=HOSTILE_HOME)]
    with ssh_machines(directory, machines, wheels) as network:
        pack_dependencies(wheels)
        with zipfile.ZipFile(io.BytesIO(own_wheel().archive())) as archive:
            archive.extractall(attic.files / "source")
        for machine in machines:
            network.limit(machine.name, MBIT)
        (machines[1].files / ".bashrc").write_text("printf 'A greeting without a newline'\n")
        yield {machine.name: machine for machine in machines}
    shutil.rmtree(directory)
    shutil.rmtree(wheels)


@pytest.mark.parametrize(
    "host", ["-oX=id", "-l@desk", "ada@-oX", "a b", "desk;id", "$(id)@desk", "desk\n", "a:22", ""]
)
def test_host_is_refused_if_ssh_or_a_shell_could_interpret_it(host: str) -> None:
    with pytest.raises(DaemonError, match="is not a host name"):
        check_hosts(["desk", host])


@pytest.mark.slow
def test_no_host_changes_without_confirmation(machines: Machines) -> None:
    attic = machines["attic"]
    unasked = attic.run("greedw up desk")
    assert unasked.returncode == Exit.REFUSED
    assert "add --yes" in unasked.stderr
    # ssh asks about the key of an unknown host name.
    answers = {"(yes/no": "yes\n", CONFIRM: "n\n"}
    code, shown = attic.type("greedw up ssh://ada@desk.lan:22", answers)
    assert code == Exit.REFUSED
    assert f"creates /home/ada/{ENVIRONMENT}" in shown
    assert "every member of the cluster can run programs and install packages" in shown
    assert not (machines["desk"].files / ".local").exists()


@pytest.mark.slow
def test_failing_hosts_are_named_and_do_not_stop_the_others(machines: Machines) -> None:
    attic, desk, shed = machines.values()
    (shed.files / ".bashrc").write_text("export UV_FIND_LINKS=/run/bin\n")  # no wheels
    result = attic.run("greedw up --yes --json unknown bob@desk shed.lan shed desk")
    (shed.files / ".bashrc").unlink()
    causes = {
        "unknown": "Could not resolve hostname",
        "bob@desk": "Permission denied",
        "shed.lan": "Host key verification failed",
        "shed": "cannot install greedw's dependencies",
    }
    assert result.returncode == Exit.FAILED
    for host, cause in causes.items():
        assert re.search(rf"^  {host}: .*{cause}", result.stderr, re.MULTILINE), result.stderr
    report = json.loads(result.stdout)
    assert [host["host"] for host in report["hosts"] if host["ok"]] == ["desk"]
    assert report["members"] == 2
    assert json.loads(attic.output("greedw invites --json"))["invites"] == []
    joined = json.loads(desk.output("greedw up --json"))
    assert (joined["programs"], joined["packages"]) == ("members", True)


@pytest.mark.slow
def test_repeated_setup_keeps_a_withheld_permission(machines: Machines) -> None:
    attic, desk, _ = machines.values()

    def permissions_after(options: str) -> tuple[str, bool]:
        attic.output(f"greedw up --yes {options} desk")
        report = json.loads(desk.output("greedw up --json"))
        return report["programs"], report["packages"]

    assert permissions_after("--no-programs") == permissions_after("") == ("own", False)
    assert permissions_after("--programs") == ("members", True)


@pytest.mark.slow
def test_upgrade_installs_the_local_build_on_a_host(machines: Machines) -> None:
    attic, desk, _ = machines.values()
    before = json.loads(attic.output("greedw up --yes --json desk"))
    (attic.files / "source" / "greedw_daemon" / "addition.py").write_text("")
    report = json.loads(attic.output("greedw upgrade --yes --json desk"))
    assert len(report["machines"]) == before["members"] == 2
    assert report["target"] not in {machine["running"] for machine in report["machines"]}
    assert json.loads(desk.output("greedw status --json"))["build"] == report["target"]


def daemon_logs(machines: Machines) -> str:
    logs = (machine.files / ".local/share/greedw/daemon.log" for machine in machines.values())
    return "\n".join(log.read_text() for log in logs if log.exists())


@pytest.mark.slow
def test_tutorial_works_as_written(machines: Machines) -> None:
    """A built-in model replaces the scripts that ``bare_machines.py`` runs, awaits and resumes."""
    for line in documented_commands("docs/tutorial.md"):
        typed = re.sub("^greedw run lora_trainer.py", LONG_JOB, line)
        typed = re.sub(" desk$", " desk shed", typed)  # shed has an unusual home directory
        if re.match("ssh |greedw (?!run|jobs --follow|.* 'train-)", typed):
            code, shown = machines["attic"].type(typed, {CONFIRM: "y\n"})
            sys.stdout.write(f"$ {typed}\n{shown}")
            assert code == 0, daemon_logs(machines)
    for machine in machines.values():
        assert machine.run("greedw status").returncode == Exit.NOT_RUNNING
    assert not list(machines["shed"].files.parent.glob("*/injected"))
