"""The detection of a training that does not use the cluster."""

import pytest

from greedw_p2p.adapters.user_process.local_training import LocalTrainingDetector

torch = pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]'")


@pytest.fixture
def reports():
    warnings, refusals = [], []
    detector = LocalTrainingDetector("a.py", lambda: False, warnings.append, refusals.append)
    yield warnings, refusals
    detector.stop()


@pytest.mark.parametrize("is_functional", [False, True])
def test_own_optimizer_is_reported_at_its_first_backward_pass_and_refused(reports, is_functional):
    model, (warnings, refusals) = torch.nn.Linear(2, 1), reports
    for _ in range(5):
        assert not refusals
        loss = model(torch.ones(2)).sum()
        if is_functional:
            (model.weight.grad,) = torch.autograd.grad(loss, model.weight)
        else:
            loss.backward()
        assert len(warnings) == 1
        model.weight.data -= 0.1 * model.weight.grad
    assert "a.py has its own training loop" in str(refusals[0])


def test_backward_passes_that_train_no_parameter_are_not_refused(reports):
    model, sample = torch.nn.Linear(2, 1), torch.ones(2, requires_grad=True)
    for _ in range(20):
        model(sample).sum().backward()
        sample.data += sample.grad
        torch.nn.Linear(2, 1)(sample).sum().backward()
    torch.nn.Linear(2, 1, device="meta").weight.sum().backward()
    assert list(map(len, reports)) == [1, 0]
