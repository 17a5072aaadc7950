"""A program with the list of millions of data files is larger than any other state file."""

import pytest

from greedw_daemon.programs.files import ProgramFiles
from greedw_p2p.compute.shipping.bundle import PACKED_BYTES_MAX, digest_of


@pytest.mark.slow
def test_stored_program_of_the_largest_size_can_be_read(tmp_path):
    files = ProgramFiles(tmp_path, "lab-2", lambda: True)
    packed = bytes(PACKED_BYTES_MAX)
    digest = digest_of(packed)

    files.write_packed(digest, packed, is_local=True)

    assert len(files.read_packed(digest) or b"") == len(packed)
