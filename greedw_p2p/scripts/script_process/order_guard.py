"""Gives a job the script's sample order, and checks that the script keeps to it."""

from collections.abc import Callable
from pathlib import Path
from typing import Final

from greedw_p2p.compute.program_errors import ProgramError
from greedw_p2p.description.program_settings import ScriptSettings
from greedw_p2p.scripts.loaders.order_files import append_order
from greedw_p2p.scripts.loaders.sample_orders import SamplerOrders
from greedw_p2p.scripts.restart.checkpoint import try_encode
from greedw_p2p.scripts.script_process.divergence import Divergence

SCRIPT_ORDER: Final = "script-order"
JOB_ORDER: Final = "job-order"
"""The parts of a restart checkpoint with the records of the script and of its newest job."""

LOADER_READS: Final = "loader-reads"

_SHORT_JOBS_MAX: Final = 3
"""A script stays alone after the order has ended this many short jobs in a row. A job is short if
it has computed fewer steps than the script has while waiting for it."""

_CHANGED: Final = "changed the order of the samples"
_HIDDEN: Final = (
    "its loader does not open its sampler in each epoch. To train on the cluster, use a plain "
    "DataLoader with persistent_workers=True"
)


class OrderGuard:
    """The guard of one training call. ``step`` is always the number of steps taken."""

    def __init__(self, orders: SamplerOrders, settings: ScriptSettings) -> None:
        self._orders: Final = orders
        self._settings: Final = settings
        self._followed = range(settings.first_step, settings.first_step)
        """The steps that the script has taken from its newest job."""

        self._own_steps = 0
        """The script's own steps between that job and the one before."""

        self._short_jobs = 0

    def begin_epoch(self, step: int, epoch: int, diverge: Callable[[Divergence], None]) -> None:
        """Check the start of an epoch, before the loader opens it."""
        is_early = step not in {epoch * self._settings.steps_per_epoch, self._settings.first_step}
        if is_early:
            diverge(Divergence("ended an epoch early", is_lasting=True))
        if is_early or step > self._followed.stop:
            self._orders.watch.release()

    def check_batch(self, step: int, index: int | None) -> Divergence | None:
        """Compare a batch with the job's. None stands for all batches of the step."""
        epoch, offset = divmod(step, self._settings.steps_per_epoch)
        first = offset * self._settings.accumulate
        whole_step = range(first, first + self._settings.batches_in(step))
        for position in whole_step if index is None else [index]:
            if divergence := self._compare(epoch, position):
                return divergence
        self._followed = range(self._followed.start, step + 1)
        return None

    def prepare_hand_over(self, step: int, path: str | None) -> Divergence | None:
        """Add the current order to the state from which a job is about to start; raises OSError."""
        self._orders.adopt(record := self._orders.record())
        epoch, offset = divmod(step, self._settings.steps_per_epoch)
        if path is None:
            return None
        append_order(Path(path), record)
        return self._compare(epoch, offset * self._settings.accumulate)

    def follow(self, step: int) -> None:
        """Note that a job computes the next step."""
        orders = self._orders
        if orders.watch.has_opened or orders.adopted is None:  # otherwise a restart has loaded it
            orders.adopt(orders.record())
        orders.follow_job()
        self._own_steps = step - self._followed.stop
        self._followed = range(step, step)

    def restart_parts(self) -> dict[str, object]:
        """Return a restart checkpoint's parts with the order."""
        parts: dict[str, object] = {
            SCRIPT_ORDER: self._orders.record(),
            JOB_ORDER: self._orders.adopted or b"",
        }
        watch = self._orders.watch
        reads = watch.reads.state() if watch.job_presets is None else None  # a job draws its own
        if reads is not None and (encoded := try_encode(tuple(reads))):
            parts[LOADER_READS] = encoded
        return parts

    def _compare(self, epoch: int, position: int) -> Divergence | None:
        if (own := self._orders.watch.batch_at(position)) is None:
            return Divergence.unverified(_HIDDEN)
        try:
            if own == self._orders.batch(epoch, position):
                return None
        except ProgramError as error:
            return Divergence.unverified(f"{error}. To train on the cluster, {error.hint}")
        except Exception as error:  # noqa: BLE001 - the sampler's code decides what is raised
            return Divergence.unverified(f"a copy of the sampler fails with {error!r}")
        self._short_jobs = self._short_jobs + 1 if len(self._followed) < self._own_steps else 0
        return Divergence(_CHANGED, is_lasting=self._short_jobs >= _SHORT_JOBS_MAX)
