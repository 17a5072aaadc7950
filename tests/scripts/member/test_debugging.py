"""Breakpoints and prompts in a member's copy of a script."""

import subprocess
import sys

import pytest

SCRIPT = """
from pdb import set_trace
from greedw_p2p.scripts.machine.debugging import disable_interaction
disable_interaction()
breakpoint()
set_trace()
print("continued")
input("Overwrite?")
"""


@pytest.mark.slow
def test_member_ignores_breakpoints_and_refuses_input():
    command = sys.executable, "-c", SCRIPT
    done = subprocess.run(
        command, input="", capture_output=True, text=True, timeout=60, check=False
    )

    assert done.stdout == "continued\n"
    assert "input() has no terminal on the other machines" in done.stderr
