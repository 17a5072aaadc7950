"""The wait for a loader's workers is bounded, and only shared memory needs it."""

import multiprocessing

import pytest

torch = pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]'")

from greedw_p2p.adapters.inputs import busy_workers  # noqa: E402

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore")]


@pytest.mark.parametrize("is_shared", [False, True])
def test_blocked_worker_gets_a_warning_if_it_shares_the_data(monkeypatch, capfd, is_shared):
    monkeypatch.setattr(busy_workers, "_WAIT_S", 0.05)
    data = torch.ones(1).share_memory_() if is_shared else torch.ones(1)
    released = multiprocessing.get_context("fork").Event()
    loader = torch.utils.data.DataLoader(
        [0], num_workers=1, collate_fn=lambda _: released.wait(60), multiprocessing_context="fork"
    )
    batches = iter(loader)

    busy_workers.wait_for_readers([data])

    released.set()
    assert list(batches) == [True]
    assert ("workers are still reading" in capfd.readouterr().err) == is_shared
