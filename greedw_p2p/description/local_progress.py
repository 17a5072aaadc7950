"""The measurements of a local SGD job in the log, and the fallback that they decide.

If the gradient noise scale is small, the members' steps add little to one another, and local SGD is
slower to a loss than its fastest member. A job whose mode greedw chose then *falls back*: that
member gets all samples of each round. The rounds stay ordinary ones, so all members apply them, and
take over the samples of a member that fails. The probes continue, and end the fallback once the
noise scale has grown.
"""

from collections.abc import Sequence
from typing import Final

from greedw_p2p.ids import Counter
from greedw_p2p.record import Record
from greedw_p2p.reduction.parts import NOISE_UNIT, Contribution, NoiseSums

DECISION_PROBES: Final = 8
"""Probes per decision. Their mean noise fraction has a standard error near 0.05."""

_FALLBACK_MARGIN: Final = NOISE_UNIT // 10
"""Hysteresis: the fallback starts this far below the break-even noise fraction, and ends at it."""


class LocalSgdProgress(Record, frozen=True):
    """Sums over a job's rounds of local SGD.

    Attributes:
        noise: all probes.
        recent_noise: the probes since the last decision about the fallback.
        solo_samples: the samples of the rounds in which only one member trained.
        largest_shares: the most samples that one member trained on, summed over the other rounds.
        is_fallen_back: whether the fastest member gets all samples of the next round.
    """

    noise: NoiseSums = NoiseSums()
    recent_noise: NoiseSums = NoiseSums()
    solo_samples: Counter = 0
    largest_shares: Counter = 0
    is_fallen_back: bool = False

    def after_round(
        self, noise: NoiseSums, contributions: Sequence[Contribution], fallback_noise: int
    ) -> "LocalSgdProgress":
        """Add a round. ``fallback_noise`` is that of the job's ``LocalSgd``."""
        shares = dict.fromkeys((part.member for part in contributions), 0)
        for part in contributions:
            shares[part.member] += part.units
        largest = max(shares.values())
        solo = largest if largest == sum(shares.values()) else 0
        recent, is_fallen_back = self.recent_noise.plus(noise), self.is_fallen_back
        if recent.probes >= DECISION_PROBES:
            limit = fallback_noise if is_fallen_back else fallback_noise - _FALLBACK_MARGIN
            recent, is_fallen_back = NoiseSums(), recent.fractions < limit * recent.probes
        return LocalSgdProgress(
            self.noise.plus(noise),
            recent,
            self.solo_samples + solo,
            self.largest_shares + largest - solo,
            is_fallen_back,
        )
