"""greedw reads a loader's batches as its workers, its subclass and its wrappers produce them."""

import os
import random

import numpy as np
import pytest

from greedw_p2p import GreedwError

pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]'")

from greedw_p2p.compute.pytorch.tensors import torch
from greedw_p2p.scripts.loaders import reading as loaders
from greedw_p2p.scripts.objects.side_effects import seeded
from tests.support.scripts.submission import in_new_process

data = torch.utils.data


class Records(data.Dataset):
    def __init__(self, path):
        self.path, self.files, self.offset = path, {}, 0
        path.write_text("0123456789")

    def open(self, worker):
        self.files[worker], self.process = open(self.path), os.getpid()  # noqa: SIM115

    def __len__(self):
        return 10

    def __getitem__(self, number):
        assert self.process == os.getpid()
        file = self.files[data.get_worker_info().id]
        file.seek(number)
        return int(file.read(1)) + self.offset


@pytest.fixture
def records(tmp_path):
    return Records(tmp_path / "digits")


@pytest.mark.filterwarnings("ignore::ResourceWarning")
def test_worker_init_fn_leaves_the_data_set_unchanged_and_sees_its_later_changes(records):
    before = dict(vars(records))
    loader = data.DataLoader(
        data.Subset(records, [7, 3]), num_workers=2, worker_init_fn=records.open
    )
    read = loaders.dataset_of(loader)

    assert [read[0], *read.__getitems__([1, 0])] == [7, 3, 7]
    assert (vars(records), records.files, data.get_worker_info()) == (before, {}, None)
    records.offset = 10
    assert read[1] == 13


READERS = []


def read_in_fork():
    loaders.disable_loader_workers()
    loader, read = READERS
    return read[4], [batch.tolist() for batch in loader]


@pytest.mark.filterwarnings("ignore::ResourceWarning")
def test_fork_and_members_own_iteration_run_worker_init_fn_again(records, monkeypatch):
    loader = data.DataLoader(records, 5, num_workers=1, worker_init_fn=records.open)
    monkeypatch.setitem(globals(), "READERS", [loader, read := loaders.dataset_of(loader)])
    assert read[2] == 2
    assert in_new_process(read_in_fork) == (4, [[0, 1, 2, 3, 4], [5, 6, 7, 8, 9]])


def test_generator_of_a_worker_follows_the_seed_of_each_read():
    class Noise(data.Dataset):
        def __getitem__(self, _):
            return self.rng.random()

    def initialize(_):
        data.get_worker_info().dataset.rng = np.random.default_rng(5)

    loader = data.DataLoader(Noise(), num_workers=1, worker_init_fn=initialize)
    read, draws = loaders.dataset_of(loader), []
    for seed in (1, 2, 1):
        with seeded(seed):
            draws.append(read[0])
    assert draws[0] == draws[2] != draws[1]


def numbers():
    return [float(number) for number in range(40)]


def subclass(iterate):
    def own_iter(self):
        return iterate(self, lambda: data.DataLoader.__iter__(self))

    loader = type("Own", (data.DataLoader,), {"__iter__": own_iter})(numbers(), 4)
    loader.count = 0
    return loader


class Wrapper:
    def __init__(self, loader, iterate):
        self.loader, self.iterate, self.count = loader, iterate, 0

    def __len__(self):
        return len(self.loader)

    def __iter__(self):
        return self.iterate(self, lambda: iter(self.loader))


def wrapper(iterate):
    return Wrapper(data.DataLoader(numbers(), 4), iterate)


class Repeated:
    def __init__(self, sampler):
        self.sampler = sampler

    def __iter__(self):
        while True:
            yield from self.sampler


class MultiEpochs(data.DataLoader):
    def __init__(self):
        super().__init__(numbers(), 4)
        vars(self)["batch_sampler"] = Repeated(self.batch_sampler)
        self.iterator = super().__iter__()

    def __len__(self):
        return len(self.batch_sampler.sampler)

    def __iter__(self):
        for _ in range(len(self)):
            yield next(self.iterator)


def doubled(_, batches):
    return (2 * batch for batch in batches())


def prefetched(_, batches):
    previous = None
    for batch in batches():
        following = {"values": batch.float() + 1}
        if previous is not None:
            yield previous
        previous = following
    yield previous


def counting_epochs(self, batches):
    self.count += 1
    yield from batches()


def assert_reproduced(loader):
    loaders.check_loader(loader)
    indices = [list(range(first, first + 4)) for first in range(0, 40, 4)]
    read, collate = loaders.dataset_of(loader), loaders.collate_of(loader)
    found = [collate([read[number] for number in batch]) for batch in indices]
    torch.testing.assert_close(list(loaders.read_batches(loader, indices)), found)
    assert getattr(loader, "count", 0) == 0
    torch.testing.assert_close(found, list(loader))


@pytest.mark.parametrize("kind", [subclass, wrapper])
@pytest.mark.parametrize("iterate", [doubled, prefetched, counting_epochs])
def test_loader_that_treats_each_batch_by_itself_is_reproduced(kind, iterate):
    assert_reproduced(kind(iterate))


def test_wrappers_of_a_loader_with_a_lasting_iterator_are_reproduced():
    assert_reproduced(Wrapper(Wrapper(MultiEpochs(), doubled), prefetched))


def test_random_transformation_is_accepted():
    loaders.check_loader(wrapper(lambda _, batches: (b + torch.rand(4) for b in batches())))


def late_change(self, batches):
    self.count += 1
    return (batch * (self.count > 50) for batch in batches())


def shuffling_data(self, batches):
    random.shuffle(loaders.base_of(self).dataset)
    return batches()


def shifting_order(self, batches):
    loaders.base_of(self).batch_sampler.sampler = range(1, 40)
    return batches()


@pytest.mark.parametrize("kind", [subclass, wrapper])
@pytest.mark.parametrize(
    ("iterate", "reason"),
    [
        (lambda _, batches: (b for b in batches() if b[0] != 4), "drops batches"),
        (lambda _, batches: reversed(list(batches())), "reorders"),
        (lambda _, batches: (b + n for n, b in enumerate(batches())), "keeps state"),
        (lambda *_: iter(torch.zeros(10, 4)), "does not take its batches"),
        (late_change, "keeps state"),
        (shuffling_data, "changes the data set"),
        (shifting_order, "changes the order"),
    ],
)
def test_loader_whose_batches_depend_on_each_other_is_refused(kind, iterate, reason):
    with pytest.raises(GreedwError, match=reason):
        loaders.check_loader(kind(iterate))


def test_batch_that_a_loader_drops_late_is_an_error():
    loader = wrapper(lambda _, batches: (batch for batch in batches() if batch[0] < 30))
    loaders.check_loader(loader)
    with pytest.raises(GreedwError, match="drops batches"):
        loaders.collate_of(loader)([32.0])
