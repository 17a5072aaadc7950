"""A script trains while its data is selected, hashed and sent, on real daemons."""

import os
from pathlib import Path

import pytest

pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]'")

from tests.support.scripts.home_cluster import home as home

pytestmark = pytest.mark.slow

FILES = 200
HELD_READS = f"""
import os, sys, time
assert len(os.listdir("pictures")) == {FILES}

def hold_until_step_20(event, arguments):
    if event == "open" and str(arguments[0]).endswith(".jpg"):
        while not os.path.exists("out/20.pt"):
            time.sleep(0.1)

if "GREEDW_MEMBER" not in os.environ:
    sys.addaudithook(hold_until_step_20)
"""


def test_steps_wait_for_no_data_file_and_the_local_worker_gets_no_copy(home):
    Path("pictures").mkdir()
    for number in range(FILES):
        Path(f"pictures/{number}.jpg").write_bytes(os.urandom(50_000))
    Path("paced.py").write_text(HELD_READS + Path("paced.py").read_text())

    viewer = home.submit()
    home.wait(Path("out/20.pt").exists, "steps before any picture has been read")
    home.wait_for_message("The job continues the training")

    pictures = home.desk.state_dir.glob("programs/*/files/pictures/*")
    stored = {path.stat().st_ino for path in home.desk.state_dir.glob("data/*/contents/*")}
    assert {path.stat().st_ino for path in pictures} == stored
    assert len(stored) == FILES
    assert "warning: " not in home.finish(viewer)
