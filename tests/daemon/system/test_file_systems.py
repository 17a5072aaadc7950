"""Writes that start their own write-back."""

import os

from greedw_daemon.system.file_systems import write_before_sync
from greedw_p2p.limits import KIB


def test_only_a_large_part_is_written_back_at_once_and_after_it_has_left_the_buffer(
    tmp_path, monkeypatch
):
    path, advised, advise = tmp_path / "file", [], os.posix_fadvise

    def note(descriptor, start, nbytes, advice):
        advised.append(path.read_bytes()[start : start + nbytes])
        advise(descriptor, start, nbytes, advice)

    monkeypatch.setattr(os, "posix_fadvise", note)
    parts = b"head", os.urandom(100 * KIB), b"tail"
    with path.open("wb", buffering=1024 * KIB) as file:
        for part in parts:
            write_before_sync(file, memoryview(part))
    assert advised == [parts[1]]
    assert path.read_bytes() == b"".join(parts)
