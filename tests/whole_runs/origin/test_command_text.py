"""Commands in messages have no credentials or control characters, and a shell can run them."""

import os
import subprocess

import pytest

from greedw_daemon.whole_runs.origin.command_text import masked_line, runnable_line

WORDS = ["a", "", "it's\n\\\x1b[0m", "größer \udcff", "--api-key", "abcd1234efgh5678", "x=hidden!"]


def test_display_has_neither_credentials_nor_control_characters():
    line = masked_line(WORDS, {"hidden": "HF_TOKEN"})
    assert line.isprintable()
    assert line.endswith(" --api-key '********' 'x=********!'")


@pytest.mark.parametrize("has_key", [True, False])
def test_shell_gets_the_same_words_or_fails_without_a_credential(has_key):
    line = runnable_line(["printf", r"%s\0", *WORDS], {"hidden": "HF_TOKEN"})
    assert (line.isprintable(), "abcd" in line, "hidden" in line) == (True, False, False)
    variables = {"HF_TOKEN": "hidden", "API_KEY": "abcd1234efgh5678" * has_key}
    done = subprocess.run(
        ["bash", "-c", line], env=os.environ | variables, capture_output=True, check=False
    )
    assert os.fsdecode(done.stdout).split("\0")[:-1] == WORDS * has_key
    assert (done.returncode == 0) == has_key
