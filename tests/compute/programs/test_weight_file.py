"""The one copy of frozen weights that a machine's processes keep between their turns."""

import os

import pytest

from greedw_daemon.system.proc_files import descriptor_path
from greedw_daemon.system.shared_file import open_shared_file
from greedw_p2p.compute.programs.weight_file import USERS_FILE, WEIGHT_FILE, WeightFile
from greedw_p2p.compute.snapshot import no_progress
from greedw_p2p.disk_limit import publish_limit
from greedw_p2p.errors import CheckpointError
from tests.support.device_runs import run_on_device

FIRST, SECOND = memoryview(b"a" * 100), memoryview(b"b" * 100)


@pytest.fixture
def files(tmp_path):
    descriptors = [open_shared_file(tmp_path / USERS_FILE) for _ in range(2)]
    users = WeightFile(), WeightFile()
    for user, descriptor in zip(users, descriptors, strict=True):
        user.open(descriptor, tmp_path)
    yield *users, descriptors[0]
    for descriptor in descriptors:
        os.close(descriptor)


def test_equal_pieces_are_stored_once_in_an_unnamed_file(files, tmp_path):
    script, worker, descriptor = files
    pieces = script.store(FIRST, 200), worker.store(SECOND, 200)
    assert (worker.store(FIRST, 200), script.store(SECOND, 200)) == pieces
    script.read(pieces[1], content := memoryview(bytearray(100)))
    assert content == SECOND
    assert os.fstat(descriptor).st_size < 300
    assert [path.name for path in tmp_path.iterdir()] == [USERS_FILE]


def test_changing_weights_do_not_fill_the_disk(files):
    assert files[0].store(FIRST, 100)
    assert files[0].store(SECOND, 100) is None


def test_full_disk_causes_one_warning(files, tmp_path, capsys):
    publish_limit(tmp_path, 2**60)
    assert [files[0].store(one, 200) for one in (FIRST, SECOND)] == [None, None]
    assert capsys.readouterr().err.count("host memory for frozen weights") == 1


def test_partial_piece_is_replaced_and_a_damaged_one_is_an_error(files):
    script, worker, descriptor = files
    os.pwrite(descriptor, b"x" * 500, 24)
    piece = script.store(FIRST, 100)
    assert worker.store(SECOND, 100).offset < 200
    os.pwrite(descriptor, b"x", piece.offset)
    with pytest.raises(CheckpointError, match="content has changed"):
        script.read(piece, memoryview(bytearray(100)))


def test_listed_descriptor_of_another_file_is_ignored(tmp_path):
    with (tmp_path / "other").open("wb") as other:
        (tmp_path / USERS_FILE).write_text(str(descriptor_path(other.fileno(), os.getpid())))
        with os.fdopen(open_shared_file(tmp_path / USERS_FILE), "rb") as shared:
            assert not os.path.sameopenfile(shared.fileno(), other.fileno())


def offload_frozen_weights(directory):
    from types import SimpleNamespace  # noqa: PLC0415

    import torch  # noqa: PLC0415

    from greedw_p2p.compute.pytorch.offloading import OffloadedTensors  # noqa: PLC0415
    from tests.support.strict_device import DEVICE, STATE  # noqa: PLC0415

    WEIGHT_FILE.open(descriptor := open_shared_file(directory / USERS_FILE), directory)
    codes, scales = torch.randint(256, (5_000_000,), dtype=torch.uint8), torch.randn(10_000)
    weight = torch.nn.Parameter(codes.to(DEVICE), requires_grad=False)
    weight.quant_state = SimpleNamespace(absmax=scales.to(DEVICE))
    tied = torch.nn.Parameter(weight.data[8:], requires_grad=False)
    trained = torch.nn.Parameter(scales.to(DEVICE) + 1)
    contents = OffloadedTensors(DEVICE)
    for _ in range(3):
        contents.offload(no_progress)
        assert STATE.used_bytes == 0
        assert 0 < os.fstat(descriptor).st_size - codes.nbytes - scales.nbytes < 100
        assert torch.equal(tied.cpu(), codes[8:])
        contents.restore(no_progress)
        assert torch.equal(weight.quant_state.absmax.cpu(), scales)
        assert torch.equal(trained.cpu(), scales + 1)
        for changed in weight.data, codes:
            changed[-1:].add_(1)


@pytest.mark.slow
def test_quantized_tied_and_changed_weights_return_from_the_file(tmp_path):
    pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]'")
    run_on_device(offload_frozen_weights, tmp_path)
