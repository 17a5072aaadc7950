"""The state machine of a script's role."""

import random
from typing import get_args

import pytest

from greedw_p2p.scripts.script_process import script_role as roles

PATHS = {
    "default": ["FirstStepBegan", "JobOffered", "JobReady", "JobStarted"],
    "waiting for the members": ["JobOffered", "JobReady", "JobStarted"],
    "together": ["SubmissionBegan", "JobStarted"],
    "queued": ["SubmissionBegan", "JobQueued", "JobStarted"],
    "replaced": ["SubmissionBegan", "JobQueued", "JobOffered", "JobReady", "JobStarted"],
    "restart": ["JobStarted"],
    "restart alone": ["TrainingChanged", "JobOffered", "JobReady", "JobStarted"],
    "change": ["JobStarted", "JobLeft", "TrainingChanged", "SubmissionBegan", "JobStarted"],
}


def event_of(kind, pending):
    return kind(*(pending if name == "pending" else object() for name in kind._fields))


@pytest.mark.parametrize("path", PATHS)
def test_each_way_to_start_ends_in_following_without_a_withdrawal(path):
    role, pending = roles.Starting(), object()
    for name in PATHS[path]:
        role, withdrawn = roles.transition(role, event_of(getattr(roles, name), pending))
        assert withdrawn is None
    assert isinstance(role, roles.Following)


def test_every_pending_job_is_started_or_withdrawn_exactly_once():
    visited = set()
    for seed in range(300):
        rng, role = random.Random(seed), roles.Starting()  # noqa: S311
        offered, ended = set(), []
        kinds = [kind for kind in get_args(roles.Event) if kind is not roles.TrainingEnded]
        for kind in (*rng.choices(kinds, k=rng.randrange(40)), roles.TrainingEnded):
            before = roles.pending_of(role)
            event = event_of(kind, rng.choice([before or object(), object()]))
            try:
                role, withdrawn = roles.transition(role, event)
            except AssertionError:
                continue
            visited.add(type(role))
            offered |= {roles.pending_of(role)} - {None}
            ended += filter(None, [withdrawn, kind is roles.JobStarted and before])
        assert isinstance(role, roles.Ended), seed
        assert (set(ended), len(ended)) == (offered, len(offered)), seed
    assert visited == set(get_args(roles.Role)) - {roles.Starting}


@pytest.mark.parametrize("event", [roles.GaveUp(), roles.TrainingChanged(object())])
def test_script_cannot_take_its_steps_back_without_catching_up(event):
    with pytest.raises(AssertionError, match="in the role Following"):
        roles.transition(roles.Following(object()), event)


def test_script_that_has_given_up_offers_no_further_job():
    assert roles.transition(roles.Alone(), roles.TrainingChanged(object())).role == roles.Alone()
