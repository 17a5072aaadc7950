"""The records with which machines share their costs per pass."""

from typing import Annotated, Final, TypeAlias

import msgspec

from greedw_p2p.ids import Counter
from greedw_p2p.limits import MEMBERS_MAX
from greedw_p2p.record import Record

WORK_RATIO_MAX: Final = 16
"""The largest factor by which a share's time is corrected for its work."""


class PassCosts(Record, frozen=True, order=True):
    """A device's time for a pass, expressed as a size.

    Attributes:
        typical: the mean size of a sample in the script's own batches; 0 if nothing is known.
        fixed: the cost of a pass that does not depend on its size.
        saturation: the size below which a pass gets no cheaper.
        is_dealing_slow: whether reading and dealing a step's samples takes longer than it saves.
    """

    typical: Counter = 0
    fixed: Counter = 0
    saturation: Counter = 0
    is_dealing_slow: bool = False

    def of_pass(self, size: int) -> int:
        """Return the cost of one pass."""
        return self.fixed + max(size, self.saturation)

    def of_typical(self, samples: int, batch: int) -> int:
        """Return the cost of typical samples in passes of ``batch`` samples."""
        whole, rest = divmod(samples, batch)
        cost = whole * self.of_pass(batch * self.typical)
        return cost + self.of_pass(rest * self.typical) if rest else cost


class ShareWork(Record, frozen=True, order=True):
    """The cost of a share's passes, and that of as many typical samples in the script's batches.

    Both are 0 unless the job has a script.
    """

    done: Counter = 0
    typical: Counter = 0
    costs: PassCosts = PassCosts()

    @property
    def is_empty(self) -> bool:
        """Whether the share's positions have had no samples, so that its time shows no speed."""
        return self.typical > 0 and not self.done

    def plus(self, later: "ShareWork") -> "ShareWork":
        """Return the work of both shares, with the newer costs."""
        costs = later.costs if later.costs.typical else self.costs
        return ShareWork(self.done + later.done, self.typical + later.typical, costs)

    def typical_time(self, time: int) -> int:
        """Convert the share's time to that of typical samples."""
        if not (self.done and self.typical):
            return time
        converted = time * self.typical // self.done
        return min(max(converted, time // WORK_RATIO_MAX), time * WORK_RATIO_MAX)


class PlannedShare(Record, frozen=True):
    """A machine's range of a step's positions, and its predicted time for typical samples."""

    start: Counter
    units: Annotated[int, msgspec.Meta(ge=1, lt=2**31)]
    time_ns: Counter
    costs: PassCosts


Deal: TypeAlias = Annotated[tuple[PlannedShare, ...], msgspec.Meta(max_length=MEMBERS_MAX)]
"""The shares of a round's first attempt, by which all workers deal its samples alike. If it is
empty, each position keeps its own sample."""
