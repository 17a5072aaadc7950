"""The commands of ``greedw run`` and their processes, up to the training call, without a daemon."""

import json
import os
import signal
import subprocess
import sys
import time
from pathlib import Path

import psutil
import pytest

from greedw_cli.scripts.command.background import start_script
from greedw_cli.scripts.user_command import UserCommand
from greedw_daemon.runs.directory import RunDirectory
from greedw_daemon.runs.record import RunRecord
from greedw_p2p.compute.programs.marked_lines import without_marks
from greedw_p2p.compute.shipping.launch import portable_variables
from greedw_p2p.scripts.script_code.invocation import EntryPointKind, Invocation
from tests.scripts.conftest import WAIT_S


@pytest.fixture(autouse=True)
def _project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    search_path = [str(tmp_path / "bin"), os.path.dirname(sys.executable), os.environ["PATH"]]
    monkeypatch.setenv("PATH", os.pathsep.join(search_path))
    monkeypatch.delenv("PYTHONPATH", raising=False)
    write("train.py", "")
    write("train", "print()")
    write("train.sh", "#!/bin/sh\npython train.py")
    write("bin/tool", "#!/usr/bin/env python3\n")
    write("bin/long", f"#!/bin/sh\n'''exec' \"{sys.executable}\" \"$0\" \"$@\"\n' '''\n")


def write(name, text):
    Path(name).parent.mkdir(parents=True, exist_ok=True)
    Path(name).write_text(text)
    Path(name).chmod(0o755)


@pytest.mark.parametrize(
    ("typed", "started", "name"),
    [
        ("train.py -m x", "PYTHON train.py -m x", "train.py"),
        ("train --lr", "PYTHON train --lr", "train"),
        ("-m a.b -I --lr", "PYTHON -m a.b -I --lr", "a.b"),
        ("python3 -u -W ignore train.py", "PYTHON -u -W ignore train.py", "train.py"),
        ("python -um a.b", "PYTHON -um a.b", "a.b"),
        ("tool x.yaml", "PYTHON HERE/bin/tool x.yaml", "tool"),
        ("long", "PYTHON HERE/bin/long", "long"),
        ("train.sh -c", "HERE/train.sh -c", "train.sh"),
        ("sh train.sh", "sh train.sh", "sh"),
    ],
)
def test_python_code_runs_with_the_interpreter_for_programs(typed, started, name):
    command = UserCommand.resolve(typed.split(), sys.executable)
    assert " ".join(command.argv("PYTHON")) == started.replace("HERE", os.getcwd())
    assert command.name == name


@pytest.mark.parametrize(
    ("typed", "message"),
    [
        ("", "name a Python file"),
        ("python", "name a Python file"),
        ("-m", "requires argument"),
        ("missing.py", "missing.py is not a file"),
        ("python missing.py", "missing.py is not a file"),
        ("trian.py", r"Did you mean train\.py\?"),
        ("python ./trian.py", r"Did you mean \./train\.py\?"),
        ("nowhere/train.py", "on PATH$"),
        ("python -I train.py", "option -I"),
        ("other/bin/python train.py", "python setting"),
    ],
)
def test_command_that_cannot_run_is_refused(typed, message):
    with pytest.raises(ValueError, match=message):
        UserCommand.resolve(typed.split(), sys.executable)


def test_record_of_version_0_3_runs_its_file():
    assert UserCommand.of(RunRecord(b"/", (b"a.py", b"b"), 1)).argv("p") == ["p", "a.py", "b"]


def test_installed_entries_do_not_depend_on_their_directory():
    script = Path(sys.executable).with_name("greedw")
    console = Invocation(EntryPointKind.FILE, str(script), (), Path.cwd())
    assert console.portable_entry() == (EntryPointKind.CODE, script.read_text())
    assert (console.file, console.packages) == (None, ("greedw_cli",))
    installed = Invocation(EntryPointKind.FILE, psutil.__file__, (), Path.cwd())
    assert installed.portable_entry() == (EntryPointKind.INSTALLED, "psutil/__init__.py")
    assert (installed.file, installed.packages) == (None, ("psutil",))


def test_launcher_passes_on_neither_credentials_nor_its_machines_settings():
    sent = {"RATE": "0.1", "MAX_TOKENS": "9", "TOKENIZERS_PARALLELISM": "false"}
    names = "HF_TOKEN WANDB_API_KEY DB_PASSWORD CUDA_VISIBLE_DEVICES HF_HOME SHLVL PYTHONPATH"
    kept = dict.fromkeys(names.split(), "x") | {"DATABASE": "postgres://me:word@host"}
    kept |= {"AZURE_STORAGE_CONNECTION_STRING": "x", "HUB": "hf_" + 34 * "a"}
    assert portable_variables(sent | kept) == sent


def start(*words, together=False):
    arguments = tuple(map(os.fsencode, UserCommand.resolve(words, sys.executable).python_arguments))
    command = tuple(map(os.fsencode, words))
    Path("state").mkdir(exist_ok=True)
    record = RunRecord(
        os.getcwdb(), command, 1, name="run-1", python_arguments=arguments, together=together
    )
    directory = RunDirectory.create(Path("state").absolute(), record)
    return directory, start_script(directory)


def output_of(directory):
    return "".join(without_marks(path.read_bytes()).decode() for path in directory.outputs)


def run(*words, **options):
    directory, process = start(*words, **options)
    try:
        process.wait(WAIT_S)
    finally:
        directory.stop()
    return directory.read().exit_code, output_of(directory)


def wait_until(condition):
    deadline_s = time.monotonic() + WAIT_S
    while not condition():
        assert time.monotonic() < deadline_s
        time.sleep(0.02)


DESCRIBE = """
import json, os, random, sys, sitecustomize
libraries = {name.partition(".")[0] for name in sys.modules} - sys.stdlib_module_names
libraries.discard("_missing_stdlib_info")  # a generated part of the standard library
libraries = sorted(name for name in libraries if not name.startswith("greedw"))
facts = sys.argv, sys.path, os.environ["PYTHONPATH"], sitecustomize.OWN, libraries
print(json.dumps([facts, random.random()]))
"""


@pytest.mark.slow
@pytest.mark.boundary
def test_unrelated_subprocesses_and_the_users_sitecustomize_are_undisturbed(monkeypatch):
    write("own/sitecustomize.py", "OWN = 1")
    write("train.py", DESCRIBE)
    monkeypatch.setenv("PYTHONPATH", "own")
    expected, _ = json.loads(subprocess.check_output([sys.executable, "train.py", "a"]))
    code, output = run("sh", "-c", "python train.py a; python train.py a; exit 3")
    first, second = map(json.loads, output.splitlines())
    assert (code, first[0], second[0]) == (3, expected, expected)
    assert first[1] != second[1]


LAUNCHER = """
import os, subprocess, sys
command = [sys.executable, "train.py"]
subprocess.run(command)
subprocess.run(command, env={"PYTHONPATH": "."})
os.system("PYTHONPATH=. python train.py")
os.environ["PYTHONPATH"] = "."
subprocess.run(command)
os.execvpe(command[0], command, os.environ.copy())
"""


@pytest.mark.slow
def test_every_way_to_start_python_keeps_the_hook():
    write("launch.py", LAUNCHER)
    write("train.py", "import sys; print('greedw_cli' in sys.modules)")
    warning = "warning: launch.py has ended without starting a job\n"
    assert run("launch.py") == (0, 5 * "True\n" + warning)


@pytest.mark.slow
def test_python_of_a_shell_script_follows_an_environment_that_it_activates():
    write("other/python", "#!/bin/sh\necho other $1; exit 4")
    in_place = 'PATH="${PATH%%:*}:$PWD/other:${PATH#*:}"'  # as conda does
    assert run("sh", "-c", f"{in_place}; python train.py") == (4, "other train.py\n")


@pytest.mark.slow
@pytest.mark.parametrize(
    "command",
    [
        "python -m torch.distributed.run train.py",
        "export WORLD_SIZE=2; python train.py 2>&1 | true; python train.py; true",
    ],
)
def test_launcher_of_several_ranks_is_refused_once_with_together(command):
    code, output = run("sh", "-c", command, together=True)
    assert (code, output.count("starts a process for each device")) == (1, 1), output
    assert "Traceback" not in output


@pytest.mark.slow
@pytest.mark.parametrize("is_stopped", [True, False])
def test_stop_and_shutdown_end_a_subprocess_in_another_session(is_stopped):
    write("train.py", "import os, time; os.setsid(); print(os.getpid()); time.sleep(200)")
    directory, process = start("sh", "-c", "python train.py; touch continued")
    wait_until(lambda: output_of(directory))
    child = psutil.Process(int(output_of(directory)))
    directory.stop() if is_stopped else process.send_signal(signal.SIGTERM)
    process.wait(WAIT_S)
    wait_until(lambda: has_ended(child))
    assert directory.state() == ("stopped" if is_stopped else "interrupted")
    assert not Path("continued").exists()


def has_ended(process):
    try:
        return process.status() == psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return True


DRAWS = """
import random, sys, numpy
from greedw_p2p.scripts.running import seed_script
sys.path.append("site-packages")
for _ in range(2):
    seed_script(1)
    import library, rich.style
    print(random.random(), numpy.random.default_rng().random())
"""


def test_scripts_random_numbers_do_not_depend_on_whether_libraries_were_imported_before():
    write("site-packages/library.py", "import numpy; numpy.random.default_rng()")
    first, second = subprocess.check_output([sys.executable, "-c", DRAWS]).splitlines()
    assert first == second


HYDRA_RESULT = """
from greedw_p2p.compute.program_errors import ProgramError
class JobReturn:
    @property
    def return_value(self):
        raise ProgramError("refused", hint="the hint")
"""

CATCHING = """
import traceback
from hydra.core.utils import JobReturn
try:
    JobReturn().return_value
except Exception:
    traceback.print_exc()
"""


@pytest.mark.slow
def test_error_that_hydra_would_print_is_short_and_has_its_hint():
    write("hydra/__init__.py", "")
    write("hydra/core/utils.py", HYDRA_RESULT)
    write("train.py", CATCHING)
    assert run("train.py") == (1, "error: refused\nthe hint\n")


@pytest.mark.slow
@pytest.mark.parametrize(
    "source",
    ["import os; os.environ['LOCAL_RANK']", "import torch; torch.distributed.init_process_group()"],
)
def test_script_that_fails_without_torchrun_gets_the_command_for_ranks(source):
    if "torch" in source:
        pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]'")
    write("train.py", source)
    code, output = run("train.py", "--lr", "1")
    error, hint = output.splitlines()
    assert (code, error) == (1, "error: train.py needs the variables of torchrun, such as RANK")
    assert "the global batch grows" in hint
    assert hint.endswith(": greedw run --ranks all train.py --lr 1")


@pytest.mark.slow
def test_command_for_ranks_has_the_launchers_number_of_processes():
    write("train.sh", "python -m torch.distributed.run --nproc-per-node 3 train.py")
    assert "greedw run --ranks 3 sh train.sh" in run("sh", "train.sh", together=True)[1]


@pytest.mark.slow
def test_launcher_of_several_ranks_runs_them_here_with_one_warning():
    write("train.py", "import os; print('rank', os.environ['RANK'])")
    code, output = run("sh", "-c", "for n in 0 1; do RANK=$n WORLD_SIZE=2 python train.py; done")
    assert (code, output.count("warning: "), "rank 0\nrank 1\n" in output) == (0, 1, True), output
    assert output.count("Run: greedw run --ranks 2 sh -c") == 2


FORKS = """
import os, {}
for _ in range(2):
    if not os.fork():
        print(numpy.random.{}, flush=True)
        os._exit(0)
    os.wait()
"""


@pytest.mark.slow
@pytest.mark.parametrize("parts", [("numpy.random", "default_rng().random()"), ("numpy", "rand()")])
def test_forks_create_different_generators_as_under_python(parts):
    write("train.py", FORKS.format(*parts))
    first, second = map(float, run("train.py")[1].split()[:2])
    assert first != second
