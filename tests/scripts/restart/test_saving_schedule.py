"""The time that a script spends on its states while it computes its own steps."""

from types import SimpleNamespace

import pytest

pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]'")

from greedw_p2p.scripts.restart import own_states


@pytest.mark.parametrize(("cost_s", "interval_s"), [(0.5, 50), (30, 600)])
def test_published_states_take_a_hundredth_of_the_time(monkeypatch, cost_s, interval_s):
    now_s = 0
    monkeypatch.setattr(own_states, "time", SimpleNamespace(monotonic=lambda: now_s))
    recipe = SimpleNamespace(trained=[], optimizer=SimpleNamespace(state={}))
    schedule = own_states.SavingSchedule(recipe)
    schedule.add(-cost_s)
    assert schedule.allows_publication

    schedule.published_s = now_s

    now_s = interval_s - 1
    assert not schedule.allows_publication
    now_s = interval_s
    assert schedule.allows_publication


@pytest.mark.parametrize("nbytes", [30 * 10**6, 500 * 10**6, 5 * 10**9])
def test_kept_and_published_states_together_keep_to_the_limit_of_disk_writes(monkeypatch, nbytes):
    now_s = 0
    monkeypatch.setattr(own_states, "time", SimpleNamespace(monotonic=lambda: now_s))
    recipe = SimpleNamespace(trained=[], optimizer=SimpleNamespace(state={}))
    schedule = own_states.SavingSchedule(recipe)
    written = 0

    for now_s in range(3600):
        if schedule.is_due(is_kept=True) or schedule.allows_publication:
            schedule.add(now_s - nbytes / 2e9)
            schedule.note_written(SimpleNamespace(nbytes=nbytes))
            written += nbytes

    assert abs(written - 18 * 10**9) <= nbytes
