"""A running process detects a changed installation and refuses to start jobs."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

import greedw_daemon
import greedw_p2p

SCRIPT = """
import sys
from pathlib import Path
from greedw_daemon.upgrading.installation import Installation, installed_build
from greedw_p2p.errors import DaemonError

installation = Installation()
directory = Path(sys.argv[1])
assert not installation.has_changed()
installation.check()

touched = directory / "greedw_p2p" / "ids.py"
touched.touch()
assert not installation.has_changed(), "rewriting identical code is not a change"

touched.write_text(touched.read_text() + "\\n# newer\\n")
assert installation.has_changed()
assert installation.running != installed_build()
(warning,) = installation.health_warnings()
assert installation.running in warning.text and installed_build() in warning.text
try:
    installation.check()
except DaemonError as error:
    assert "greedw upgrade" in error.hint
else:
    raise AssertionError("check() must refuse to start a job")

touched.write_text(touched.read_text().removesuffix("\\n# newer\\n"))
assert not installation.has_changed(), "the original code was restored"
"""


@pytest.mark.slow
def test_replaced_code_is_detected_and_blocks_new_jobs_until_it_is_restored(tmp_path):
    for package in (greedw_p2p, greedw_daemon):
        directory = Path(str(package.__file__)).parent
        shutil.copytree(
            directory, tmp_path / directory.name, ignore=shutil.ignore_patterns("*.nb?")
        )
    done = subprocess.run(
        [sys.executable, "-P", "-c", SCRIPT, tmp_path],
        env=os.environ | {"PYTHONPATH": str(tmp_path), "PYTHONDONTWRITEBYTECODE": "1"},
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert done.returncode == 0, done.stderr
