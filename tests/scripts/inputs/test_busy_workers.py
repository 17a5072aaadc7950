"""The wait for a loader's workers is bounded, and only shared memory needs it."""

import multiprocessing
from contextlib import nullcontext

import pytest

from greedw_p2p.compute.program_errors import ProgramError

torch = pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]'")

from greedw_p2p.scripts.inputs import busy_workers  # noqa: E402

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore")]


@pytest.mark.parametrize("is_shared", [False, True])
def test_blocked_worker_is_an_error_if_it_shares_the_data(monkeypatch, is_shared):
    monkeypatch.setattr(busy_workers, "_WAIT_S", 0.05)
    data = torch.ones(1).share_memory_() if is_shared else torch.ones(1)
    released = multiprocessing.get_context("fork").Event()
    loader = torch.utils.data.DataLoader(
        [0], num_workers=1, collate_fn=lambda _: released.wait(60), multiprocessing_context="fork"
    )
    batches = iter(loader)

    with pytest.raises(ProgramError, match="still reading") if is_shared else nullcontext():
        busy_workers.wait_for_readers([data])

    released.set()
    assert list(batches) == [True]
