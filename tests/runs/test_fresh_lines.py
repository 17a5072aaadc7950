"""greedw's messages start on their own line in the output of a run."""

import subprocess
import sys
from types import SimpleNamespace

import pytest

from greedw_cli.console import print_stderr
from greedw_cli.scripts.script_process.process_hook import _CommandProcess
from greedw_cli.scripts.supervisor.output_recorder import OutputRecorder

SCRIPT = """
import sys
from greedw_cli.console import print_stderr
print_stderr("first")
sys.stderr.write("\\r10%")
print_stderr("second")
print_stderr("third")
"""


@pytest.mark.slow
def test_message_ends_the_line_of_a_progress_bar_and_marks_no_other_pipe(tmp_path):
    command, run = [sys.executable, "-c", SCRIPT], tmp_path / "runs" / "one"
    run.mkdir(parents=True)
    with (run / "stderr").open("wb") as target:
        recorder = OutputRecorder(run, target.fileno(), lambda: False)
        subprocess.run(command, stderr=recorder.pipe, check=True)
        recorder.start()
        recorder.finish()
    assert (run / "stderr").read_bytes() == b"first\n\r10%\nsecond\nthird\n"
    assert b"\0" not in subprocess.run(command, capture_output=True, check=True).stderr


@pytest.mark.parametrize(("before", "start"), [("", ""), ("a\n", "a\n"), ("10%", "10%\n")])
def test_refusal_starts_a_line_although_it_bypasses_the_recorder(tmp_path, before, start):
    path = tmp_path / "stderr"
    path.write_text(before)
    with _CommandProcess._run_stderr(SimpleNamespace(_settings=SimpleNamespace(stderr=path))):
        print_stderr("error")
    assert path.read_text() == f"{start}error\n"
