"""Public projects on two machines, compared with ``python`` or torchrun: ``make projects``.

Each test writes its row of the table in ``docs/projects.md``. Its temporary directory keeps the
output of every command, and the daemons' logs. ``PROJECT=trl`` selects one project. The tests need
``unshare -rm`` and a package index with upload dates, and download no models or data.

Two daemons run on one machine, and a mount namespace hides the project, the home directory and the
first daemon's state from the second one. They share the installed packages, so automatic
installation is not covered. Without ranks, one layer sleeps to emulate a slow device, because a job
would otherwise be too short for a hand-over.
"""

import fcntl
import re
import shlex
import socket
import time

import pytest

from tests.projects.catalog import DISTRIBUTED, SAMPLES, ULTRALYTICS
from tests.projects.machines import LIMIT_S, ROOT, SCRIPTS, Machines

pytestmark = pytest.mark.timeout(3 * LIMIT_S)

SHARE_MIN = 0.25
ADVISED_COMMAND = re.compile(r"greedw run --ranks .*(?=\n)")
COUNTED_SAMPLES = re.compile(r"emulated device: (\d+) samples")


@pytest.fixture
def machines(project, tmp_path_factory, monkeypatch):
    write_row(project, ["greedw", "run", *project.words], "**failed**")  # until the test has passed
    found = Machines(project, tmp_path_factory.mktemp(project.name), monkeypatch)
    with found.cluster:
        yield found


def write_row(project, words, result):
    """Replace a project's row in the manual. Several tests may do so at once."""
    command = " ".join(words)
    if project.options:
        command = command.replace(project.options, "...")
    start = f"| {project.title} |"
    row = f"{start} {project.release} | `{command}` | {result} |"
    with (ROOT / "docs/projects.md").open("r+") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        text, count = re.subn(f"(?m)^{re.escape(start)}.*", row, file.read())
        assert count == 1, f"docs/projects.md needs one row that starts with {start}"
        file.seek(0)
        file.write(text)
        file.truncate()


def under_python(words):
    return ["python", *words] if words[0] == "-m" or words[0].endswith(".py") else words


def under_torchrun(words):
    with socket.create_server(("127.0.0.1", 0)) as server:
        address = "--master-addr=127.0.0.1", f"--master-port={server.getsockname()[1]}"
    return ["torchrun", *address, "--nproc-per-node=2", "--no-python", "--", *under_python(words)]


def advised_command(machines, first_command):
    """Run a command until greedw names another one, and return that."""
    with machines.started("first", *first_command) as process:
        deadline_s = time.monotonic() + LIMIT_S
        while process.poll() is None and not ADVISED_COMMAND.search(machines.output("first")):
            assert time.monotonic() < deadline_s, machines.output("first")
            time.sleep(1)
        # The exit code does not matter, because a refused run has ended by itself.
        with machines.started("stop", "greedw", "stop") as stopping:
            stopping.wait(LIMIT_S)
        process.wait(LIMIT_S)
    advice = ADVISED_COMMAND.search(machines.output("first"))
    assert advice, machines.output("first")
    machines.reset_home("first")
    return shlex.split(advice[0])


def share_in_job(machines):
    """Return the second machine's share of all samples, including the script's own steps."""
    jobs = machines.laptop.call("jobs")["jobs"]
    # A script that has left its job, as at an evaluation, has a stopped one.
    assert [job["state"] for job in jobs] == ["finished"], machines.output("greedw")
    audit = machines.laptop.call("audit", job=jobs[0]["id"], timeout_s=LIMIT_S)["audit"]
    assert audit["complete"], audit
    return sum(node["samples"] for node in audit["nodes"] if node["name"] == "desk") / SAMPLES


def share_in_ranks(machines):
    """Return the second machine's share of the samples that the emulated devices have counted."""
    laptop, desk = (
        max(map(int, COUNTED_SAMPLES.findall(output)), default=0)
        for output in (machines.output("greedw"), machines.desk.log())
    )
    assert laptop + desk >= SAMPLES
    return desk / (laptop + desk)


@pytest.mark.parametrize("project", DISTRIBUTED, ids=lambda project: project.name)
def test_second_machine_computes_and_result_is_unchanged(project, machines):
    launched = under_torchrun if project.needs_ranks else under_python
    machines.run("reference", *launched(project.words))
    expected = machines.reset_home("reference") / "out"

    machines.start_daemons()
    command = ["greedw", "run", *project.words]
    if project.needs_ranks:
        command = advised_command(machines, command)
    output = machines.run("greedw", *command)

    comparison = SCRIPTS / "compare_results.py", "out", expected, *project.results
    machines.run("comparison", "python", *comparison)
    share = share_in_ranks(machines) if project.needs_ranks else share_in_job(machines)
    assert share >= SHARE_MIN, output
    reference = "torchrun" if project.needs_ranks else "`python`"
    result = f"that of {reference}; the second machine computes {100 * share:.0f} %"
    write_row(project, command, result)


@pytest.mark.parametrize("project", [ULTRALYTICS], ids=lambda project: project.name)
def test_project_cannot_use_two_processes_without_gpus(project, machines):
    """A release that fails this test can be tested on two machines instead."""
    listed = machines.run("listed", *project.words, "device=0,1", code=1)
    launched = machines.run("launched", *under_torchrun([*project.words, "device=cpu"]), code=1)

    assert "Invalid CUDA 'device=0,1' requested" in listed
    assert "Default process group has not been initialized" in launched
    reason = "`device=0,1` needs real GPUs, and `device=cpu` fails under torchrun"
    write_row(project, [*project.words, "device=0,1"], f"**untested**: {reason}")
