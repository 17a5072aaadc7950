"""The search for the calls with which a script starts its own ranks."""

import os
import subprocess
import sys

import pytest

from greedw_cli.scripts.rank_start.launch_search import (
    asks_for_launcher,
    find_launches,
    launches_in,
)
from greedw_p2p.compute.shipping.command_imports import CommandImports

COUNTING = "device_count = int\nif RANK is None:\n count = device_count()\n"
IMPORTS = "import os, subprocess, torch.multiprocessing as mp\n"


def search(source, **modules):
    return launches_in([{"p/a.py": IMPORTS + source, **modules}])


@pytest.mark.parametrize(
    "source",
    [
        "mp.spawn(train)",
        "from torch.multiprocessing import start_processes as start\nstart(train)",
        "os.system(f'torchrun {file}')",
        "words = [python]\nwords += ['-m', 'torch.distributed.run']\nsubprocess.run(args=words)",
        "def shell(text): subprocess.call(text)\nshell('accelerate launch b.py')",
        "from torch.distributed import run\nrun.main(words)",
        "if 'RANK' in os.environ: train()\nelif args.spawn: mp.spawn(train)",
        "if int(os.getenv('RANK', 0)) == 0: mp.spawn(train)",
        "size = int(os.getenv('WORLD_SIZE', 1))\nif size > 1: mp.spawn(train)",
    ],
)
def test_launch_is_found_and_hides_no_variable(source):
    assert search(source).lookups == ()


@pytest.mark.parametrize(
    "source",
    [
        "'Usage: torchrun a.py'\nsubprocess.run(['git', 'status'])",
        "if 'RANK' not in os.environ: exit('torchrun a.py')",
        "mp.set_start_method('spawn')\nseeds.spawn(2)",
        "def resize(index): ...\nmp.spawn(resize)\ndist.init_process_group()",
        "mp.spawn(",
    ],
)
def test_other_code_is_no_launch(source):
    assert search(source) is None


@pytest.mark.parametrize(
    "source",
    [
        "if 'RANK' not in os.environ: mp.spawn(train)\nrank = os.getenv('RANK')",
        "if os.getenv('RANK'): sys.exit(train())\nmp.spawn(train)",
        "if os.getenv('RANK'): train()\nelse: start()\ndef start(): mp.spawn(train)",
        "if os.getenv('RANK'): train()\nelif count > 1: mp.spawn(train)",
    ],
)
def test_lookup_that_decides_about_a_launch_is_found(source):
    assert "p/a.py:2" in search(source).lookups


def test_names_are_followed_into_other_modules():
    found = search(
        "self.ddp = count > 1 and LOCAL == -1\nif self.ddp: subprocess.run(command())",
        b="def command(): return ['torchrun', '--nproc_per_node', str(count)]",
        c="LOCAL = os.getenv('LOCAL_RANK', -1)\nRANK = os.getenv('RANK', -1)",
    )
    assert (found.lookups, found.is_optional) == (("c:1", "c:2"), True)
    assert os.path.abspath(b"b") in found.count_files


def test_outer_condition_makes_a_launch_optional():
    found = search("if many:\n if 'RANK' not in os.environ:\n  prepare()\n  mp.spawn(train)")
    assert (found.lookups, found.is_optional) == (("p/a.py:3",), True)
    assert found.preparation == ("p/a.py:4",)


@pytest.mark.parametrize(
    ("source", "places"),
    [
        ("rank = os.environ['RANK']", ("p/a.py:2",)),
        ("rank = os.environ['RANK'] if 'RANK' in os.environ else 0", ()),
        ("try: rank = os.environ['RANK']\nexcept KeyError: rank = 0", ()),
        ("os.environ['RANK'] = os.environ['WORLD_SIZE']", ()),
    ],
)
def test_lookup_proves_a_rank_only_if_it_would_fail_under_python(source, places):
    assert search(f"{source}\nmp.spawn(train)").rank_lookups == places


@pytest.fixture
def search_shell(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "own.py").write_text("import os\nif not os.getenv('RANK'): os.system('torchrun')")
    (tmp_path / "spawn.py").write_text(IMPORTS + "mp.spawn(distributed_training)")
    (tmp_path / "rank.py").write_text("import os\nos.environ['RANK']")
    (tmp_path / "plain.py").write_text("import numpy")

    def find(text):
        (tmp_path / "run.sh").write_text(text)
        in_file = find_launches(CommandImports(["bash", "run.sh"], ()), print)
        assert in_file == find_launches(CommandImports(["sh", "-c", text], ()), print)
        return in_file

    return find


@pytest.mark.parametrize(
    "text",
    [
        '#!/bin/sh\nset -e # it\'s $RANK\ncd "$(dirname "$0")" || exit\nexec python own.py "$@"',
        "mkdir -p out; A=1 python own.py \\\n --name `date` --tag '' 'a;b' 2>&1 | tee log",
        "python plain.py && python own.py && python plain.py",
    ],
)
def test_shell_script_around_one_launching_stage_is_a_parent(search_shell, capsys, text):
    assert search_shell(text).lookups
    assert not capsys.readouterr().out


@pytest.mark.parametrize(
    "text",
    [
        "python own.py\npython rank.py",
        "python own.py; python own.py --test",
        "for mode in fit test; do python own.py $mode; done",
        "mkdir out && python own.py",
        "python -m pip install x; python own.py",
        "python own.py; echo $(python rank.py)",
        "python own.py > log${RANK}",
        "python own.py; cat <<END\nit's done\nEND",
    ],
)
def test_shell_script_with_other_stages_runs_on_every_rank(search_shell, capsys, text, monkeypatch):
    # After a search for pip, the finder of setuptools would break that package for later tests.
    finders = [one for one in sys.meta_path if one.__module__ != "_distutils_hack"]
    monkeypatch.setattr(sys, "meta_path", finders)
    assert search_shell(text) is None
    assert "run as under torchrun" in capsys.readouterr().out


def test_shell_script_with_stages_can_still_spawn(search_shell):
    found = search_shell("python spawn.py; python own.py")
    assert (found.only_spawns, found.lookups) == (True, ())


@pytest.mark.parametrize(
    ("ending", "is_request"),
    [
        ("if RANK is None: raise SystemExit('use torchrun')", True),
        ("if RANK is None: print('RANK is not set'); sys.exit()", True),
        ("if RANK: pass\nelif len('a') > 1: pass\nelse: raise OSError('use torchrun')", True),
        ("assert RANK is not None", True),
        (f"{COUNTING} if count < 2: sys.exit('use torchrun')", True),
        (f"{COUNTING} assert count > 1, 'use torchrun'", True),
        (f"{COUNTING} assert count > 1, 'DDP needs two GPUs'", False),
        (f"{COUNTING} assert count > 1, 'use torchrun'\n assert not os.path.exists('.')", False),
        ("rank = int(RANK)", True),
        ("if RANK is None and os.path.exists('.'): sys.exit('not starting torchrun')", False),
        ("if RANK is None:\n if sys.argv: sys.exit('not starting torchrun')", False),
        ("if os.path.exists('.'):\n if RANK is None: sys.exit('it exists')", False),
        ("if RANK is None: print('starting torchrun'); os.mkdir('.'); sys.exit()", False),
        ("assert RANK or not sys.argv", False),
        ("int(RANK or 0) or os.mkdir('.')", False),
    ],
)
def test_only_an_exit_for_a_missing_variable_asks_for_a_launcher(tmp_path, ending, is_request):
    source = (
        f"import os, sys\nRANK = os.getenv('RANK')\n{ending}\n"
        "if RANK is None: os.system('torchrun a.py')"
    )
    script = tmp_path / "a.py"
    script.write_text(source)
    command = [sys.executable, "-S", script]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)

    launches = launches_in([{str(script): source}])

    assert asks_for_launcher(launches, done.stdout + done.stderr) == is_request
