"""A program's output reaches the terminal as plain text, promptly and completely."""

import os
import subprocess
from pathlib import Path

import pytest

from .conftest import MakeProgram, RunCommand, StartCommand
from .tiny import TINY

NOISY = r"""
import os, sys
print("\x1b]0;title\x07\x1b[31mred\x1b[0m \u202eleft\x9b2J")
print("10 %\r100 %", file=sys.stderr)
for byte in "Zoë\x1b[2J\n".encode() + b"\xff\n":
    os.write(1, bytes([byte]))
os.system(r"printf 'child\033[1A\n'")
print("x" * 200_000)
print("no newline", end="")
"""


@pytest.mark.slow
def test_output_of_a_program_is_complete_and_has_no_control_characters(
    make_program: MakeProgram, run_greedw: RunCommand
) -> None:
    done = run_greedw("check", make_program(TINY + NOISY))
    assert done.returncode == 0, done.stderr
    lines = ["red ?left?2J", "100 %", "Zoë", r"\xff", "child", "x" * 200_000, "no newline"]
    assert "\n".join(lines) in done.stderr


@pytest.mark.slow
def test_partial_line_is_shown_and_a_remaining_child_does_not_block_the_command(
    make_program: MakeProgram, start_greedw: StartCommand, tmp_path: Path
) -> None:
    proceed, release = tmp_path / "proceed", tmp_path / "release"
    os.mkfifo(proceed)
    os.mkfifo(release)
    source = f"""
import os
if os.path.exists({str(proceed)!r}):
    if os.fork() == 0:
        open({str(release)!r}).read()
        os._exit(0)
    print("loading", end="")
    open({str(proceed)!r}).read()
    os.unlink({str(proceed)!r})
    print(" done")
"""
    pipe = subprocess.PIPE
    with start_greedw("check", make_program(TINY + source), stdout=pipe, stderr=pipe) as process:
        try:
            assert process.stderr is not None
            assert process.stderr.read(7) == "loading"
            proceed.write_text("")
            assert process.wait(60) == 0
            assert process.stderr.readline() == " done\n"
        finally:
            release.write_text("")
