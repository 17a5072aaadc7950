"""A turn may begin before the driver has freed the memory of a process that has just ended."""

import pytest

torch = pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]'")

from greedw_p2p.compute.pytorch import offloading  # noqa: E402
from greedw_p2p.compute.snapshot import no_progress  # noqa: E402

FULL = torch.OutOfMemoryError("CUDA out of memory")


class Driver:
    """An offloaded parameter, whose allocation fails until a time on a fake clock."""

    def __init__(self, monkeypatch, error, freed_s):
        self.now_s = 0.0
        self.weight = torch.nn.Parameter(torch.arange(4.0))
        self.tensors = offloading.OffloadedTensors(self.weight.device)
        found = {self.tensors._key_of(self.weight): [self.weight]}
        monkeypatch.setattr(self.tensors, "_search", lambda: (found, set()))
        self.tensors.offload(no_progress)
        resize = torch.UntypedStorage.resize_

        def allocate(storage, nbytes):
            if self.now_s < freed_s:
                raise error
            return resize(storage, nbytes)

        monkeypatch.setattr(torch.UntypedStorage, "resize_", allocate)
        monkeypatch.setattr(offloading, "time", self)

    def monotonic(self):
        return self.now_s

    def sleep(self, seconds):
        self.now_s += seconds


def test_restore_waits_for_the_memory_and_reports_progress(monkeypatch):
    driver = Driver(monkeypatch, FULL, freed_s=2)
    reports_s = []
    driver.tensors.restore(lambda: reports_s.append(driver.now_s))
    assert {int(one) for one in reports_s} == {0, 1, 2}
    assert driver.weight.tolist() == [0, 1, 2, 3]


@pytest.mark.parametrize(("error", "waited_s"), [(FULL, 5), (RuntimeError("device lost"), 0)])
def test_lasting_failure_is_raised_and_keeps_the_values(monkeypatch, error, waited_s):
    driver = Driver(monkeypatch, error, freed_s=60)
    with pytest.raises(RuntimeError, match=str(error)):
        driver.tensors.restore(no_progress)
    assert int(driver.now_s) == waited_s
    driver.sleep(60)
    assert driver.weight.tolist() == [0, 1, 2, 3]
