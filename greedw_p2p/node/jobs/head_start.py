"""A head start: the node where a job is submitted trains while the others still load it.

Else a job would be later by all that its slowest member takes to load. Rules:

1. Nothing of it counts unless this node is asked for the job's first stretch, which then goes on
   from there. So a job can still be refused. ``plan.alone`` says when it is asked.
2. It is taken at once where a round takes no longer than two all-reduces, or than a moment.
   Elsewhere rounds will be shared, and the first one may have to wait for a whole round of this
   node: there it is taken when the others have let it wait as long.
3. It is dropped if the first entry that trains is not this node's stretch, or if the host does not
   give all of its speed any more.
"""

from collections.abc import Container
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

        self._due: tuple[JobId, int] | None = None
        """The one that will be, and from when on."""

    def begin(self, spec: JobSpec, round_us: int) -> None:
        """Train a job that was submitted here, as soon as that is likely to be of use."""
        context, ledger = self._context, self._context.ledger
        if ledger is None or ledger.running_job is not None or len(ledger.view.members) < 2:
            return
        if not round_us or context.allowed_percent < 100 or not may_train_alone(spec):
            return
        all_reduce_ns = sending_ns(ledger.view, layout_of(spec).gradient.nbytes)
        is_short = 1_000 * round_us <= max(ALL_REDUCES_MAX * all_reduce_ns, MOMENT_NS)
        self._end()
        self._due = spec.id, context.now_us + (0 if is_short else round_us)
        self.tick((spec.id,))

    def job_began(self) -> None:
        """End it unless this node is to train alone."""
        ledger, me = self._context.ledger, self._context.me.node
        if ledger is None or (ledger.view.alone, ledger.leader) != (me, me):
            self._end()
        self.job = self._due = None

    def tick(self, loaded: Container[JobId]) -> JobId | None:
        """End it if the host wants its processor back; return the job if it begins just now.

        ``loaded`` are the jobs that may still start.
        """
        if self._context.allowed_percent < 100:
            self._end()
        if self._due is None or self._context.now_us < self._due[1]:
            return None
        (job, _), self._due = self._due, None
        if job not in loaded:
            return None
        self.job = job
        self._context.out.emit(SetHeadStart(job, is_on=True))
        return job

    def _end(self) -> None:
        self._due = None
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
