"""Mutants of the deal of a step's samples."""

from typing import Final

from msgspec.structs import replace

from greedw_p2p.cluster.executor.attempt_executor import AttemptExecutor
from greedw_p2p.cluster.executor.shares import ShareKey
from greedw_p2p.cluster.node.consensus import attempts
from greedw_p2p.cluster.node.consensus.attempt_plan import deal_of
from greedw_p2p.cluster.node.effects import BeginAttempt
from greedw_p2p.description.passes.costs import Deal
from greedw_p2p.description.progress import JobState
from greedw_p2p.plan.view import View
from greedw_p2p.testing.mutants.mutant import Mutant, combine_patches, patch_attribute
from greedw_p2p.testing.texts.conditions import PROFILE
from greedw_p2p.wire.messages import Start

# pyright: reportPrivateUsage=false

_original_key: Final = AttemptExecutor._key_of  # noqa: SLF001


def _deals_among_remaining_members(view: View, job: JobState, start: Start) -> Deal:
    return deal_of(view, job, replace(start, earlier_participants=()))


def _key_without_deal(self: AttemptExecutor, attempt: BeginAttempt) -> ShareKey:
    return _original_key(self, replace(attempt, deal=()))


TEXTS: Final = (
    Mutant(
        "later-attempt-deals-again",
        "a repeated round deals its samples anew, but keeps the partial sums of the first deal",
        combine_patches(
            patch_attribute(attempts, "deal_of", _deals_among_remaining_members),
            patch_attribute(AttemptExecutor, "_key_of", _key_without_deal),
        ),
        profiles=(PROFILE,),
    ),
)
