"""The last line of a run's stored output."""

import os

import pytest
from msgspec.structs import replace

from greedw_daemon.runs.directory import RunDirectory
from greedw_daemon.runs.record import RunRecord
from greedw_daemon.runs.run_output import (
    LINE_CHARS_MAX,
    last_line,
    read_details,
    store_alone_reason,
)
from greedw_p2p.cluster.log.history import RunState
from greedw_p2p.compute.programs.marked_lines import LineKind, marked

STATUS = marked("Waiting: for desk", LineKind.STATUS)
OUTPUTS = {
    "empty lines": (b"first\nlast\n\n  \n", "last"),
    "terminal": (b"first\r\nlast\r\n", "last"),
    "bar": (b"first\n\r 1/3\r 2/3\r", "2/3"),
    "backspaces": (b"1/3\b\b\b2/3", "2/3"),
    "colors and title": (b"\x1b]0;title\x07\x1b[32mgood\x1b[0m\n\x1b[A\x1b[2K\n", "good"),
    "controls": (b"a\tb\x07\xff\xe2\x80\xae", "a b?\ufffd?"),
    "own lines": (b"last\n" + marked("warning: slow") + STATUS, "last"),
    "own line within a line": (b"accuracy" + STATUS + b" 0.9\n", "accuracy 0.9"),
    "incomplete own line": (b"last\n" + STATUS[:-5], "last"),
    "only own lines in the tail": (b"x\n" + STATUS * 5000, ""),
    "nothing": (b"", ""),
}


def outputs_of(directory, out, err):
    paths = directory / "stdout", directory / "stderr"
    for path, content in zip(paths, (out, err), strict=True):
        path.write_bytes(content)
    return paths


@pytest.mark.parametrize("case", OUTPUTS)
def test_last_line_is_the_scripts_own_as_plain_text(tmp_path, case):
    content, expected = OUTPUTS[case]
    assert last_line(outputs_of(tmp_path, content, b""), RunState.RUNNING) == expected


def test_huge_line_keeps_its_end(tmp_path):
    line = last_line(outputs_of(tmp_path, b"x" * 10**6 + b" end\n", b""), RunState.FINISHED)
    assert (len(line), line[-5:]) == (LINE_CHARS_MAX, "x end")


@pytest.mark.parametrize(
    ("state", "newer", "expected"),
    [("finished", 1, "out"), ("failed", 0, "err"), ("running", 0, "out"), ("running", 1, "err")],
)
def test_stream_depends_on_the_state(tmp_path, state, newer, expected):
    paths = outputs_of(tmp_path, b"out\n", b"err\n")
    os.utime(paths[1 - newer], (1, 1))
    assert last_line(paths, RunState(state)) == expected


def test_missing_or_grown_output_is_noticed(tmp_path):
    paths = tmp_path / "stdout", tmp_path / "stderr"
    lines = [last_line(paths, RunState.FAILED)]
    for content in (b"a\n", b"a\nb\n"):
        paths[0].write_bytes(content)
        lines.append(last_line(paths, RunState.FAILED))
    assert lines == ["", "a", "b"]


def test_plain_run_shows_its_reason_but_no_output_that_may_have_a_credential(tmp_path):
    record = RunRecord(b"/p", (b"train.py",), 0)
    directory = RunDirectory.create(tmp_path, record)
    outputs_of(directory.path, b"token hf_123\n", b"")
    store_alone_reason(directory.path, "the links\nare slow")
    details = read_details(directory, record, RunState.RUNNING)
    assert details[:2] == ("token hf_123", "the links are slow")
    secret = replace(record, credentials=("HF_TOKEN",))
    assert read_details(directory, secret, RunState.RUNNING).last_output == ""
