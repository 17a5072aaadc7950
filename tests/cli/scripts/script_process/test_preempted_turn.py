"""A preempted script that shares the GPU with its worker."""

from importlib import import_module
from unittest import mock

import pytest

pytest.importorskip("torch")
pytestmark = pytest.mark.slow


def test_script_gives_up_its_turn_before_it_waits_for_the_stop(monkeypatch):
    preemption = import_module("greedw_cli.scripts.script_process.preemption")
    job = mock.Mock(_status=lambda: None)
    monkeypatch.setattr(preemption, "DEVICE_TURN", job.turn)

    preemption.PreemptibleJob._stop(job, 1)

    assert [name for name, *_ in job.mock_calls] == ["turn.release", "_client.send"]
