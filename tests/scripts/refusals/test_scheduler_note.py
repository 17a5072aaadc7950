"""The remedy for a loop whose body changes the learning rate."""

import pytest

torch = pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]'")
remedies = pytest.importorskip("greedw_p2p.scripts.refusals.remedies")
pytestmark = pytest.mark.slow


@pytest.mark.parametrize("is_passed", [False, True])
def test_note_asks_only_for_a_scheduler_that_the_training_lacks(is_passed):
    optimizer = torch.optim.SGD(torch.nn.Linear(1, 1).parameters())
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 1)
    note = remedies.scheduler_note(optimizer, ends_epoch=True, passed=is_passed * [scheduler])

    assert ("remove scheduler.step(), and pass" in note) != is_passed
    assert ("ChainedScheduler" in note) == is_passed
