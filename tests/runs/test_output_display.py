"""greedw's lines beside a script's progress bar, on a real terminal and in a file."""

import io
import os
import pty
import re
import subprocess
import sys
import termios
from contextlib import suppress
from types import SimpleNamespace

import pytest

from greedw_cli import waiting
from greedw_cli.console import print_stderr
from greedw_cli.scripts.command.background import ScriptOutput
from greedw_cli.scripts.command.output_display import LogDisplay, TerminalDisplay, show_output
from greedw_cli.scripts.script_process.process_hook import _CommandProcess
from greedw_p2p.compute.programs.marked_lines import LineKind, accept_marks, marked

COLUMNS = 80
NOTE = marked("note")
WAIT = marked("wait", LineKind.STATUS)
WAIT_END = marked("", LineKind.STATUS)

VIEWER = """
import os, pathlib, sys
from greedw_cli.scripts.command.attachment import Attachment
from greedw_cli.scripts.command.background import start_script
from greedw_daemon.runs.record import RunRecord
from greedw_daemon.runs.directory import RunDirectory
record = RunRecord(os.getcwdb(), (b"train.py",), 1, name="run-1")
run = RunDirectory.create(pathlib.Path.cwd(), record)
sys.exit(Attachment(run, start_script(run)).follow())
"""
SCRIPT = """
from tqdm import tqdm
from greedw_cli.waiting import WaitLine
from greedw_p2p.compute.programs.host import print_warning
wait = WaitLine()
print("loaded")
for step in tqdm(range(3), mininterval=0):
    wait.show(f"Waiting for step {step} " + 100 * ".")
    if step == 1:
        print_warning("the first line\\nthe second line")
wait.close()
"""


def screen_of(output: bytes) -> list[str]:
    """Return the rows of a terminal that has received some output."""
    rows = [""] * 50
    row = column = 0
    for part in re.findall(r"\x1b\[[\d;?]*\w|.", output.decode(), re.DOTALL):
        if part in "\r\n":
            row += part == "\n"
            column = 0
        elif len(part) == 1:
            row += column // COLUMNS
            column %= COLUMNS
            rows[row] = rows[row][:column].ljust(column) + part + rows[row][column + 1 :]
            column += 1
        elif part.endswith("A"):
            row -= int(part[2:-1] or 1)
        elif part.endswith("K"):
            rows[row] = "" if "2" in part else rows[row][:column]
        elif part.endswith("J"):
            rows[row:] = [rows[row][:column]] + [""] * 50
    return "\n".join(map(str.rstrip, rows)).rstrip().split("\n")


def shown(display_type, *parts: bytes) -> bytes:
    display = display_type(io.BytesIO())
    rest = b""
    for part in parts:
        rest = show_output(rest + part, display)
    return display.target.getvalue()


@pytest.mark.boundary
@pytest.mark.slow
def test_wait_and_warning_appear_above_the_bar_of_tqdm_on_a_terminal(tmp_path):
    pytest.importorskip("tqdm", reason="tqdm is not installed")
    (tmp_path / "train.py").write_text(SCRIPT)
    reader, terminal = pty.openpty()
    termios.tcsetwinsize(terminal, (24, COLUMNS))
    variables = os.environ | {"TERM": "xterm", "COLUMNS": str(COLUMNS)}
    streams = dict.fromkeys(("stdin", "stdout", "stderr"), terminal)
    output = b""
    with subprocess.Popen([sys.executable, "-c", VIEWER], cwd=tmp_path, env=variables, **streams):
        os.close(terminal)
        with suppress(OSError):  # the viewer has closed the terminal
            while part := os.read(reader, 4096):
                output += part
    os.close(reader)

    before = ["loaded", "warning: the first line", "the second line"]
    *lines, wait, bar = screen_of(output[: output.index(b"2/3", output.index(b"for step 2"))])
    assert (lines, wait[:18], bar[:5]) == (before, "Waiting for step 2", " 67%|")
    *lines, bar, last = screen_of(output)
    assert (lines, bar[:5]) == (before, "100%|")
    assert last == "warning: train.py has ended without starting a job"


REDRAW = b"\r\x1b[2K\x1b[1A\x1b[2K"
SCREENS = {
    "bar": ([b"log\n\r10%", NOTE], "log|note|10%"),
    "bar that returns last": ([b"10%\r", NOTE, b"20%\r"], "note|20%"),
    "finished bar": ([b"\r100%\n", NOTE], "100%|note"),
    "nested bars": ([b"\rout\n\rin 1\x1b[A", NOTE, b"\n\rin 2\x1b[A"], "note|out|in 2"),
    "closed inner bar": ([b"\rout\n\rin\x1b[A\n\r  \x1b[A\rend\n", NOTE], "end|note"),
    "rich": ([b"log\na\nb", REDRAW + b"c\nd", NOTE, WAIT, REDRAW + b"e\nf"], "log|note|wait|e|f"),
    "prompt": ([b"name? ", NOTE], "name?|note"),
    "wrapped bar": ([b"\r" + b"x" * 81, NOTE], "x" * 80 + "|x|note"),
    "wait among lines": ([b"a\n", WAIT, b"b\n", NOTE], "a|b|note|wait"),
    "ended wait": ([b"a\n\r10%", WAIT, b"\r20%", WAIT_END, marked("x", LineKind.LOG)], "a|20%"),
}


@pytest.mark.parametrize(("parts", "rows"), SCREENS.values(), ids=SCREENS)
def test_terminal_keeps_the_scripts_output_and_greedws_lines(parts, rows):
    assert screen_of(shown(TerminalDisplay, *parts)) == rows.split("|")


def test_file_gets_whole_lines_however_the_output_is_cut():
    output = b"\r\x1b[1m10%" + WAIT + NOTE + marked("wait", LineKind.LOG) + b"\xff\0"
    for cut in range(len(output)):
        assert shown(LogDisplay, output[:cut], output[cut:]) == b"\r\x1b[1m10%\nnote\nwait\n\xff\0"


def test_attaching_inside_a_message_shows_all_of_it(tmp_path):
    paths = tmp_path / "stdout", tmp_path / "stderr"
    paths[0].write_bytes(NOTE + b"\x1b")
    paths[1].touch()
    for offset in range(len(NOTE)):
        target = io.BytesIO()
        with ScriptOutput(SimpleNamespace(outputs=paths), (offset, 0)) as output:
            output.copy_rest_to([target, target])
        assert target.getvalue() == b"note\n\x1b"


def test_only_the_output_of_a_run_gets_marks(tmp_path):
    path = tmp_path / "stderr"
    with _CommandProcess._run_stderr(SimpleNamespace(_settings=SimpleNamespace(stderr=path))):
        print_stderr("plain")
        accept_marks(sys.stderr.fileno())
        print_stderr("note")
    assert path.read_bytes() == b"plain\n" + NOTE


@pytest.mark.parametrize(
    ("is_routine", "logged"),
    [(False, ["load 0", "check 100", "check 401"]), (True, ["load 60", "check 361"])],
)
def test_long_wait_writes_few_lines_to_a_file(monkeypatch, capsys, is_routine, logged):
    line = waiting.WaitLine()
    for now_s in range(600):
        monkeypatch.setattr(waiting, "time", SimpleNamespace(monotonic=lambda s=now_s: s))
        line.show(f"{'load' if now_s < 100 else 'check'} {now_s}", is_routine=is_routine)
    assert capsys.readouterr().err.splitlines() == logged
