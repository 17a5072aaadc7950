"""The stored forms of a sample order, and the order of jobs that have none."""

import random
from collections import deque

import numpy as np
import pytest

torch = pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]'")

from greedw_p2p.scripts.loaders.order_files import append_order, read_order  # noqa: E402
from greedw_p2p.scripts.loaders.plain_values import decode, encode  # noqa: E402
from greedw_p2p.scripts.loaders.sample_orders import SamplerOrders  # noqa: E402


def orders_of(*, has_generator, is_started, workers):
    torch.manual_seed(5)
    generator = torch.Generator().manual_seed(1) if has_generator else None
    options = {"shuffle": True, "generator": generator, "num_workers": workers}
    return SamplerOrders(
        torch.utils.data.DataLoader(range(12), 4, **options), 3, is_started=is_started
    )


@pytest.mark.parametrize("workers", [0, 1])
@pytest.mark.parametrize(
    ("has_generator", "is_started", "checksum", "samples"),
    [
        (False, False, 1538003665, [0, 4, 10, 11, 3, 9]),
        (False, True, 3061260546, [0, 4, 10, 11, 3, 9]),
        (True, False, 3338867711, [9, 3, 5, 11, 6, 4]),
        (True, True, 1169821725, [1, 6, 0, 9, 5, 4]),
    ],
)
def test_job_without_a_record_keeps_the_order_of_version_0_5(
    has_generator, is_started, workers, checksum, samples
):
    orders = orders_of(has_generator=has_generator, is_started=is_started, workers=workers)
    orders.adopt(b"")

    assert (orders.checksum, orders.at(2, range(3, 9))) == (checksum, samples)


def test_plain_values_and_generators_survive_their_encoding():
    generators = [random.Random(1), np.random.default_rng(1), np.random.RandomState(1)]  # noqa: S311
    arrays = np.arange(6).reshape(2, 3), np.float32(2), torch.ones(2)
    value = {1: generators, (2, "a"): arrays, "rest": [deque([1]), range(3), torch.Generator()]}

    decoded = decode(encode(value))

    assert encode(decoded) == encode(value)
    assert [one.random() for one in decoded[1]] == [one.random() for one in generators]
    assert not encode([object()])


def test_saved_state_stays_readable_and_has_its_newest_record(tmp_path):
    torch.save(torch.arange(3), path := tmp_path / "state")
    assert not read_order(path)

    append_order(path, b"saved")
    append_order(path, b"handed over")

    assert read_order(path) == b"handed over"
    assert torch.load(path, mmap=True).tolist() == [0, 1, 2]
