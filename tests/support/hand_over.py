"""Runs a sample script without options, so that a job takes over its own steps.

A sample would otherwise end before a member has loaded it.
"""

import re
import subprocess
from pathlib import Path

HANDED_OVER = re.compile(r"The job continues the training after step (\d+)")
OWN_STEPS = 5


def run_with_hand_over(start_greedw, cluster, *script, limit_s):
    """Run a script that calls ``fix_hand_over``. Return its number of own steps, and its output."""
    options = "--state-dir", cluster.first.state_dir, "--env", f"OWN_STEPS={OWN_STEPS}"
    viewer = start_greedw("run", *options, *script, stderr=subprocess.STDOUT)
    output, _ = viewer.communicate(timeout=2 * limit_s)
    return _own_steps(viewer.returncode, output), output


def run_with_measured_hand_over(start_greedw, cluster, *script, limit_s):
    """Like ``run_with_hand_over``, but with the real clock and memory.

    The sample must pause after each step while the file in ``PACE_FILE`` exists, as ``composed.py``
    does. Its pauses must add up to minutes, so that a hand-over still pays off on a loaded host.
    """
    pace, messages = (Path.cwd().with_name(name) for name in ("pace", "messages"))
    pace.touch()
    options = "--state-dir", cluster.first.state_dir, "--env", f"PACE_FILE={pace}"
    with messages.open("w") as file:
        viewer = start_greedw("run", *options, *script, stdout=file, stderr=file)

    def is_decided():
        text = messages.read_text()
        return HANDED_OVER.search(text) or "warning: " in text or viewer.poll() is not None

    try:
        cluster.wait_for(is_decided, limit_s, "the hand-over")
    finally:
        pace.unlink()
    code = viewer.wait(limit_s)
    output = messages.read_text()
    return _own_steps(code, output), output


def _own_steps(code, output):
    assert code == 0, output
    found = HANDED_OVER.search(output)
    assert found, output
    return int(found[1])
