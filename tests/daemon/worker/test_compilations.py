"""A worker's reports of ``torch.compile``."""

import pytest

from greedw_daemon.worker.process.compilations import report_compilations


@pytest.mark.slow
def test_each_new_shape_is_reported_even_after_a_reset(monkeypatch):
    torch = pytest.importorskip("torch")
    handler, reports = torch._dynamo.callback_handler, []
    monkeypatch.setattr(handler, "run_start_callbacks", handler.run_start_callbacks)
    report_compilations(lambda: reports.append(size))
    torch.compiler.reset()
    double = torch.compile(lambda tensor: 2 * tensor, backend="eager")

    for size in (8, 8, 3, 3):
        double(torch.ones(size))

    assert reports == [8, 3]
