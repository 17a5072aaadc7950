"""The note on files that a program looks for, but that were not sent."""

import os

from greedw_p2p.compute.shipping.missing_files import MissingFiles


def test_note_omits_files_that_the_script_has_written_since_its_start(tmp_path):
    copy, origin = tmp_path / "copy", tmp_path / "origin"
    copy.mkdir()
    origin.mkdir()
    files = MissingFiles(copy, str(origin), started_s=2_000)
    for name, written_s in {"labels.txt": 1_000, "last.ckpt": 3_000}.items():
        (origin / name).touch()
        os.utime(origin / name, (written_s, written_s))
        with files.watching():
            assert not os.path.exists(copy / name)

    assert "looks for labels.txt, which" in files.describe_unsent()
