"""The closing line of a script that ends alone has the remedy for its own reason."""

from unittest.mock import Mock

import pytest

pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]'")

from greedw_p2p.scripts.guards.schedule_guard import SET_RATE
from greedw_p2p.scripts.refusals.rank_advice import RANK_ADVICE
from greedw_p2p.scripts.script_process.alone_reasons import AloneReasons
from greedw_p2p.scripts.script_process.divergence import OTHER_SCHEDULE, Divergence


@pytest.mark.parametrize(
    ("change", "remedy"),
    [
        (Divergence("used the weights", needs_weights=True), "--keep-every"),
        (Divergence("it reads x", is_unverified=True, read_names=("x",)), "A longer training"),
        (Divergence(SET_RATE), "ReduceLROnPlateau, a longer training returns"),
        (Divergence("changed x"), "make such changes rarely"),
        (Divergence("used the gradients", is_lasting=True, needs_weights=True), "max_grad_norm"),
        (Divergence("used the weights", is_lasting=True, needs_weights=True), "remove that cause"),
    ],
)
def test_remedy_fits_the_change(change, remedy):
    reasons, suggest = [], Mock()
    AloneReasons(reasons.append, suggest, "").note_change(5, change, is_printed=True)

    assert remedy in reasons[-1]
    assert not suggest.called


@pytest.mark.parametrize("framework", ["", "Trainer"])
def test_reason_without_a_remedy_gets_either_ranks_or_another_machine(monkeypatch, framework):
    monkeypatch.setattr(RANK_ADVICE, "command", "COMMAND")
    monkeypatch.setattr(RANK_ADVICE, "framework", framework)
    reasons, suggest = [], Mock()
    AloneReasons(reasons.append, suggest, "").note_change(5, Divergence.unverified("it is huge"))

    assert reasons[-1].endswith("COMMAND" if framework else "it is huge")
    assert suggest.called == (not framework)


def test_reason_with_its_own_remedy_gets_no_second_one(capsys):
    reasons = []
    AloneReasons(reasons.append, Mock(), "").note_change(5, OTHER_SCHEDULE)

    assert "remove that cause" not in reasons[-1] + capsys.readouterr().err
    assert "compute the rate only" in reasons[-1]
