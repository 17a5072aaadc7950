"""Exit codes of failed starts, which systemd uses to decide whether to restart."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

WAIT_S = 30.0
GREEDWD = (sys.executable, "-P", "-m", "greedw_daemon")
FILL = """
mount -t tmpfs -o size=16k tmpfs "$1" || exit 9
cat /dev/zero > "$1/full"; mkdir "$1/a"; shift; exec "$@"
"""

needs_root = pytest.mark.skipif(
    os.geteuid() != 0
    or subprocess.run(["unshare", "--mount", "true"], capture_output=True, check=False).returncode
    != 0,
    reason="needs root and a kernel with namespaces",
)


@pytest.mark.slow
def test_invalid_setting_exits_with_78_and_is_logged_at_error_priority(
    tmp_path: Path,
) -> None:
    with (tmp_path / "journal").open("w+", encoding="utf-8") as journal:
        found = os.fstat(journal.fileno())
        variables = {"JOURNAL_STREAM": f"{found.st_dev}:{found.st_ino}"}
        ended = subprocess.run(
            [*GREEDWD, "--state-dir", tmp_path / "a", "--listen", "1.2.3"],
            env=os.environ | variables, stderr=journal, timeout=WAIT_S, check=False,
        )  # fmt: skip
        journal.seek(0)
        first, second = journal
    assert ended.returncode == 78
    assert first.startswith("<3>greedwd: --listen takes a numeric address")
    assert second.startswith("<3>for example")


@pytest.mark.slow
@needs_root
def test_full_disk_exits_with_1_so_that_the_start_is_retried(tmp_path: Path) -> None:
    inside = ["unshare", "--mount", "--propagation", "private", "sh", "-c", FILL, "sh", tmp_path]
    ended = subprocess.run(
        [*inside, *GREEDWD, "--state-dir", tmp_path / "a"],
        capture_output=True, text=True, timeout=WAIT_S, check=False,
    )  # fmt: skip
    assert "No space left on device" in ended.stderr
    assert ended.returncode == 1
