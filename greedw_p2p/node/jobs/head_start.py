"""A head start: the node where a job is submitted trains while the others still load it.

Else a job would be later by all that its slowest member takes to load. Rules:

1. Nothing of it counts unless this node is asked for the job's first stretch, which then goes on
   from there. So a job can still be refused, and anybody else be chosen.
2. It is taken only where a round takes no longer than two all-reduces, or than a moment. Elsewhere
   rounds will be shared, and the first one would wait for a whole round of this node.
3. It ends when others are to train, or the host does not give all of its speed any more.
"""

from typing import Final

from greedw_p2p.ids import JobId
from greedw_p2p.jobs.registry import layout_of, may_train_alone
from greedw_p2p.jobs.spec import JobSpec
from greedw_p2p.log.entry import STRETCH_ROUNDS_MAX
from greedw_p2p.node.context import Context
from greedw_p2p.node.effects import SetHeadStart
from greedw_p2p.node.jobs.job_data import PATIENCE_US
from greedw_p2p.plan.choice import sending_ns

ALL_REDUCES_MAX: Final = 2
MOMENT_NS: Final = 50_000_000


class HeadStart:
    """Says when this node's worker trains a job that is not in the log yet."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self.job: JobId | None = None
        """The one that is trained so."""

    def begin(self, spec: JobSpec, round_us: int) -> None:
        """Train a job that was submitted here, if that is likely to be of use."""
        context, ledger = self._context, self._context.ledger
        if ledger is None or ledger.running_job is not None or len(ledger.view.members) < 2:
            return
        if not round_us or context.allowed_percent < 100 or not may_train_alone(spec):
            return
        all_reduce_ns = sending_ns(ledger.view, layout_of(spec).gradient.nbytes)
        if 1_000 * round_us <= max(ALL_REDUCES_MAX * all_reduce_ns, MOMENT_NS):
            self._end()
            self.job = spec.id
            context.out.emit(SetHeadStart(spec.id, is_on=True))

    def job_began(self) -> None:
        """End it unless this node is to train alone."""
        ledger, me = self._context.ledger, self._context.me.node
        if ledger is None or (ledger.view.alone, ledger.leader) != (me, me):
            self._end()
        self.job = None

    def tick(self) -> None:
        """End it if the host wants its processor back."""
        if self._context.allowed_percent < 100:
            self._end()

    def _end(self) -> None:
        if self.job is not None:
            self._context.out.emit(SetHeadStart(self.job, is_on=False))
            self.job = None


def rounds_ahead(spec: JobSpec, round_us: int, passed_us: int) -> int:
    """Return about how far a head start has got after some time."""
    return min(passed_us // round_us, spec.rounds - spec.first_round, STRETCH_ROUNDS_MAX)


def has_waited_enough(spec: JobSpec, round_us: int, passed_us: int) -> bool:
    """Tell whether a job with a head start begins without those who still load it.

    What a member lacks for a user's program is to be told before, and so is data that it refuses at
    once. Where neither can be, the job waits no longer than its head start lasts.
    """
    if spec.program is not None:
        return False
    is_over = rounds_ahead(spec, round_us, passed_us) < passed_us // round_us
    return passed_us >= PATIENCE_US or (is_over and not spec.data_dir)
