"""Reading a script's files leaves its locks in place."""

import fcntl
import subprocess
import sys

import pytest

pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]'")

from greedw_p2p.scripts.inputs.open_files import LockKeeper

LOCK = "import fcntl, sys; fcntl.lockf(open(sys.argv[1], 'r+'), fcntl.LOCK_EX | fcntl.LOCK_NB)"


def test_file_that_the_process_has_locked_stays_locked_after_its_read(tmp_path):
    (path := tmp_path / "study.db").write_bytes(b"content")
    (link := tmp_path / "link").symlink_to(path)
    with path.open("r+b") as file:
        fcntl.lockf(file, fcntl.LOCK_EX)

        assert LockKeeper().read(str(link)) == b"content"

        other = subprocess.run([sys.executable, "-c", LOCK, path], capture_output=True, check=False)
        assert b"BlockingIOError" in other.stderr
