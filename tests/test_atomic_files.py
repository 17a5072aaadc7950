"""A replaced file has its old or its whole new content, and no draft stays behind."""

import pytest

from greedw_p2p.atomic_files import replacing


def test_file_changes_only_at_the_end_of_each_of_two_writers(tmp_path):
    path = tmp_path / ("n" * 255)
    path.write_text("old")
    with replacing(path) as first:
        first.write_text("first")
        with replacing(path) as second:
            second.write_text("second")
            assert path.read_text() == "old"
        assert path.read_text() == "second"
    assert {one: one.read_text() for one in tmp_path.iterdir()} == {path: "first"}


def test_interrupted_write_keeps_the_old_file(tmp_path):
    def write_part():
        with replacing(path) as draft:
            draft.write_text("part")
            raise KeyboardInterrupt

    (path := tmp_path / "file").write_text("old")
    with pytest.raises(KeyboardInterrupt):
        write_part()
    assert {one: one.read_text() for one in tmp_path.iterdir()} == {path: "old"}
