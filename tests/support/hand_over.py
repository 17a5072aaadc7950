"""Runs a sample script without options, and slows its own steps down until a job has taken over.

A sample would otherwise end before a member has loaded it. The sample must pause after each step
while the file in ``PACE_FILE`` exists, as ``composed.py`` does. Its pauses must add up to minutes,
so that a hand-over still pays off on a loaded host.
"""

import re
from pathlib import Path

HANDED_OVER = re.compile(r"The job continues the training after step (\d+)")


def run_with_hand_over(start_greedw, cluster, *script, limit_s):
    """Run a script to its end. Return the number of steps before the hand-over, and its output."""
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
    assert code == 0, output
    found = HANDED_OVER.search(output)
    assert found, output
    return int(found[1]), output
