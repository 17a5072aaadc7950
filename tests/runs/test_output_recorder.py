"""The recorder of all kinds of run, on a disk whose room the test sets."""

import os
import time

import pytest

from greedw_daemon.runs import output_recorder
from greedw_daemon.runs.output_recorder import OutputRecorder, Shortage
from greedw_p2p.compute.programs.marked_lines import without_marks
from greedw_p2p.disk_limit import RECORD_BYTES_MAX, publish_limit
from greedw_p2p.limits import OUTPUT_TAIL_BYTES

LINES = b"".join(b"%07d\n" % number for number in range(50_000))


@pytest.fixture
def start(tmp_path, monkeypatch):
    """Return a function that starts a recorder on a full disk, and returns the command's stream."""
    monkeypatch.setattr(output_recorder, "_EVICTION_S", 0)
    monkeypatch.setattr(output_recorder, "_RETRY_S", 0)
    publish_limit(tmp_path, 2**60)

    def start(is_canceled, **options):
        target = file.fileno()
        recorder = OutputRecorder(tmp_path, target, lambda: is_canceled, notices=target, **options)
        stream = os.fdopen(os.dup(recorder.pipe), "wb")
        recorder.start()
        return recorder, stream

    with (tmp_path / "stdout").open("ab") as file:
        yield start


def wait_until(condition):
    deadline_s = time.monotonic() + 30
    while not condition():
        assert time.monotonic() < deadline_s
        time.sleep(0.01)


@pytest.mark.parametrize(
    ("shortage", "is_canceled"), [(Shortage.OMIT, False), (Shortage.WAIT, True)]
)
def test_output_without_room_blocks_no_command_and_keeps_its_end(
    tmp_path, start, shortage, is_canceled
):
    recorder, stream = start(is_canceled, shortage=shortage)
    with stream:
        stream.write(LINES)
    recorder.finish()
    output = without_marks((tmp_path / "stdout").read_bytes())
    assert output.endswith(b"of output are omitted here\n" + LINES[-OUTPUT_TAIL_BYTES:])
    assert len(output) < RECORD_BYTES_MAX + 2 * OUTPUT_TAIL_BYTES
    assert "free-disk" in recorder.loss


def test_recording_continues_when_there_is_room_again(tmp_path, start):
    recorder, stream = start(False, shortage=Shortage.OMIT)
    with stream:
        stream.write(LINES)
        stream.flush()
        publish_limit(tmp_path, 0)
        wait_until(lambda: (tmp_path / "stdout").read_bytes().endswith(LINES[-8:]))
        stream.write(LINES)
    recorder.finish()
    assert (tmp_path / "stdout").read_bytes().endswith(LINES[-8:] + LINES)


def test_terminal_is_read_to_its_end(tmp_path, start):
    publish_limit(tmp_path, 0)
    recorder, stream = start(False, ends=os.openpty())
    with stream:
        stream.write(b"x" * 200_000)
    recorder.finish()
    assert (tmp_path / "stdout").read_bytes() == b"x" * 200_000
