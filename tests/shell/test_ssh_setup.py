"""``up``, ``upgrade`` and ``down`` with hosts, and the tutorial, on machines with a real sshd."""

import io
import json
import re
import shutil
import sys
import tomllib
import zipfile
from collections.abc import Iterator
from importlib import metadata
from pathlib import Path
from typing import Final

import pytest
from packaging.requirements import Requirement

from greedw_cli.setup.build_wheel import Wheel, own_wheel
from greedw_cli.setup.ssh_connection import check_hosts
from greedw_p2p.errors import DaemonError, Exit
from tests.support.ssh_hosts import ROOT, SYSTEM_PATH, Machine, documented_commands, ssh_machines

MBIT: Final = 100.0
"""A typical home network. On faster links the tutorial's job would saturate the CPUs throughout."""

HOSTILE_HOME: Final = "/home/a b;$(touch injected)'q\"é#%41"
ENVIRONMENT: Final = ".local/lib/greedw/environment"
CONFIRM: Final = "[y/N]"
LONG_JOB: Final = "greedw train mnist-2nn --together --epochs 1000 --detach"

Machines = dict[str, Machine]


def pack_dependencies(directory: Path) -> None:
    """Pack the installed dependencies of greedw as wheels, so that the tests download nothing."""
    project = (ROOT / "pyproject.toml").read_text(encoding="utf-8")
    pending = [Requirement(one) for one in tomllib.loads(project)["project"]["dependencies"]]
    packed = set()
    while pending:
        requirement = pending.pop()
        if requirement.marker and not requirement.marker.evaluate({"extra": ""}):
            continue
        distribution = metadata.distribution(requirement.name)
        if distribution.name in packed:
            continue
        packed.add(distribution.name)
        pending += map(Requirement, distribution.requires or ())
        files = {".dist-info/METADATA": distribution.read_text("METADATA").encode()}
        for file in distribution.files:
            if file.name == "uv" and file.parent.name == "bin":
                files[f"uv-{distribution.version}.data/scripts/uv"] = file.read_binary()
            elif not re.search(r"^\.\.|\.dist-info/|\.pyc$|/tests/", str(file)):
                files[str(file)] = file.read_binary()
        wheel = Wheel(distribution.name, distribution.version, files)
        (directory / wheel.file_name).write_bytes(wheel.archive())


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
def test_upgrade_installs_the_local_build_on_a_host(machines: Machines) -> None:
    attic, desk, _ = machines.values()
    before = json.loads(attic.output("greedw up --yes --json desk"))
    (attic.files / "source" / "greedw_daemon" / "addition.py").write_text("")
    report = json.loads(attic.output("greedw upgrade --yes --json desk"))
    assert len(report["machines"]) == before["members"] == 2
    assert report["target"] not in {machine["running"] for machine in report["machines"]}
    assert json.loads(desk.output("greedw status --json"))["build"] == report["target"]


@pytest.mark.slow
def test_tutorial_works_as_written(machines: Machines) -> None:
    """A built-in model replaces the script, which ``bare_machines.py`` installs and runs."""
    for line in documented_commands("docs/tutorial.md"):
        typed = re.sub("^greedw run --together train.py .*", LONG_JOB, line)
        typed = re.sub(" desk$", " desk shed", typed)  # shed has an unusual home directory
        if re.match("ssh |greedw (?!run)", typed):
            code, shown = machines["attic"].type(typed, {CONFIRM: "y\n"})
            sys.stdout.write(f"$ {typed}\n{shown}")
            assert code == 0
    for machine in machines.values():
        assert machine.run("greedw status").returncode == Exit.NOT_RUNNING
    assert not list(machines["shed"].files.parent.glob("*/injected"))
