"""The scripts of notebooks."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from greedw_cli.scripts.notebooks.script_file import write_script
from greedw_cli.scripts.user_command import UserCommand
from greedw_p2p.compute.shipping.command_data import select_data
from tests.scripts.conftest import WAIT_S


@pytest.fixture(autouse=True)
def _project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def notebook(*sources):
    outputs = [{"text": "private", "value": float("nan")}]
    cells = [{"cell_type": "markdown", "source": "%run"}]
    for source in sources:
        lines = source.splitlines(keepends=True)
        cells.append({"cell_type": "code", "source": lines, "outputs": outputs})
    Path("a.ipynb").write_text(json.dumps({"cells": cells}), "utf-8-sig")
    return "a.ipynb"


def run(*sources):
    command = sys.executable, write_script(notebook(*sources))[0]
    return subprocess.run(command, capture_output=True, text=True, timeout=WAIT_S, check=False)


@pytest.mark.slow_variants
@pytest.mark.parametrize(
    ("sources", "output"),
    [
        (["x = 2\n%env A={x}\n%env B $x\n!echo $A ${B} '$x' {{x}} {x:02}"], "2 2 $x {x} 02"),
        (["%mkdir 'a b'\n%cd a b", "%%writefile m.py\nX = 1", "import m\ndisplay(m.X)"], "1"),
        (["%%writefile f\n%a", "%%writefile -a f\n!b\n", "x = !cat f\nprint(x)"], "['%a', '!b']"),
        (["%%time\n%time x = (7\n% 4)\ny = %time x + 1\nprint(y)"], "4"),
        (['print("""\n%cd a\n!ls\n""".split(), 1\n!= 2)'], "['%cd', 'a', '!ls'] True"),
        (["x = 7 \\\n%4\n# it's\nfor _ in 'a':\n  %matplotlib inline\nx?\nprint(x)"], "3"),
        (["def f(x):\n    !echo \\\n  {x}\nf(1)", "%%bash\necho 2"], "1\n2"),
        (["  x = 1\r\n  print(x)", "from __future__ import annotations\ny: Missing"], "1"),
    ],
)
def test_magics_have_their_effect_and_python_code_is_unchanged(sources, output):
    done = run(*sources)
    assert (done.stdout.strip(), done.stderr) == (output, "")


def test_failures_name_their_cells():
    errors = run("!exit 3\ndef f():\n    1 / 0", "%%time\nf()").stderr
    assert "a.ipynb, cell 2, line 1: the command has exited with code 3" in errors
    assert "a.ipynb, cell 3, line 2\n" in errors
    assert errors.endswith("a.ipynb, cell 2, line 3\n")


def test_notes_name_each_magic_without_its_arguments():
    sources = "%pip install a\n!{sys.executable} -m pip -q install b", "pip install c", "%env K=key"
    script, (_, skipped, executed) = write_script(notebook(*sources))
    assert "pip" not in Path(script).read_text()
    assert skipped.startswith("%pip (cell 2), !{sys.executable} (cell 2), !pip (cell 3): skipped")
    assert executed == "%env (cell 4): executed on every machine that runs the cell"


@pytest.mark.parametrize(
    ("source", "message"),
    [
        ("%run other.py", "cannot run %run .* Import"),
        ("%timeit step()", "Use %time"),
        ("%load_ext cudf.pandas", "cannot run %load_ext cudf.pandas"),
        ("%%cython\npass", "cannot run %%cython"),
        ("!pip install a && python prepare.py", "combined with other commands"),
        ("await f()", "asyncio.run"),
        ("x = (", "SyntaxError"),
    ],
)
def test_cell_that_cannot_run_is_refused(source, message):
    with pytest.raises(ValueError, match=f"a.ipynb, cell 2, line 2: .*{message}"):
        write_script(notebook(f"\n{source}"))


@pytest.mark.parametrize(
    ("content", "message"),
    [
        (b"\xff{", "not a valid notebook"),
        (b'{"worksheets": []}', "not a valid notebook"),
        (b'{"cells": []}', "has no code"),
        (b'{"cells": [], "metadata": {"kernelspec": {"language": "R"}}}', "a notebook in R"),
    ],
)
def test_file_that_is_no_python_notebook_is_refused(content, message):
    Path("a.ipynb").write_bytes(content)
    with pytest.raises(ValueError, match=message):
        write_script("a.ipynb")


def test_command_runs_the_script_and_saved_outputs_are_not_sent():
    command = UserCommand.resolve(["python", "-u", notebook("x = 1"), "b"], sys.executable)
    assert (command.argv("p"), command.file) == (["p", "-u", "a.ipynb.py", "b"], "a.ipynb.py")
    (sent,) = select_data([], [os.getcwd()], [])
    assert "private" not in Path(sent).read_text()


def test_script_is_replaced_unless_the_user_has_edited_it():
    write_script(notebook("x = 1"))
    script = Path(write_script(notebook("x = 2"))[0])
    script.write_text(script.read_text().replace("x = 2", "x = 3"))
    with pytest.raises(ValueError, match="would overwrite your changes"):
        write_script("a.ipynb")
