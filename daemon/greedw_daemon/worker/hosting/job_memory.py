"""The daemon's handle of a job's shared memory, which outlives worker processes.

If a worker dies, its replacement continues with the same memory. ``greedw_p2p.cluster.executor``
decides how its gradient and result buffers are used.
"""

import os
import threading
from typing import Final

from greedw_daemon.worker.calibration import FixedCost
from greedw_daemon.worker.shared_memory import (
    ShareControl,
    SharedMemory,
    create_memory,
    read_model_labels,
)
from greedw_p2p.compute.jobs.job import Gradient, JobLayout
from greedw_p2p.compute.jobs.model_labels import baseline_from_json
from greedw_p2p.description.baseline import MajorityBaseline
from greedw_p2p.errors import WorkerError
from greedw_p2p.plan.mode_records import StepTime


class JobMemory:
    """One job's shared memory, and the properties that its worker reported."""

    def __init__(self) -> None:
        """Create empty shared memory.

        Raises:
            WorkerError: if the host has no descriptors or memory left.
        """
        try:
            self.descriptor: Final = create_memory()
        except OSError as error:
            raise WorkerError(f"cannot create the job's shared memory: {error.strerror}") from error
        self.fixed_cost = FixedCost()

        self.micro_batch_max = 0
        """The first worker's ``JobOpened.micro_batch_max``, for a restarted worker."""

        self.step_time = StepTime()
        """Time of a whole round on this machine, measured when the job was loaded."""

        self.model_labels = ""
        """Labels and vocabulary of the job's data as JSON; empty if there are none."""

        self.baseline: MajorityBaseline | None = None
        """Majority-class baseline on the held-out samples, if known."""

        self._shared: SharedMemory | None = None
        self._is_closed = False

    @property
    def is_mapped(self) -> bool:
        """Whether the job's layout is known and its memory is mapped."""
        return self._shared is not None

    def map(self, layout: JobLayout) -> None:
        """Map the memory that a worker has allocated for this layout."""
        if self._shared is None:
            self._shared = SharedMemory(self.descriptor, layout)
            self.model_labels = read_model_labels(self.descriptor, layout)
            self.baseline = baseline_from_json(self.model_labels) if self.model_labels else None
            # Prefault in a background thread. Nothing waits for it, not even process exit.
            threading.Thread(target=self._shared.prefault, name="touch memory", daemon=True).start()
        assert self._shared.layout == layout, "a job's layout never changes"

    @property
    def layout(self) -> JobLayout:
        """The job's layout."""
        return self._mapped().layout

    @property
    def own_sum(self) -> Gradient:
        """This node's partial sum of the current round; the worker writes it."""
        return self._mapped().own_sum

    @property
    def results(self) -> tuple[Gradient, ...]:
        """Results of rounds, written by the data plane and by fetches."""
        return self._mapped().results

    @property
    def control(self) -> ShareControl:
        """The control block, which tracks the samples that are being computed."""
        return self._mapped().control

    def release_results(self, numbers: tuple[int, ...]) -> None:
        """Free the pages of idle result buffers."""
        for number in numbers:
            self._mapped().release_result(number)

    def close(self) -> None:
        """Release the memory. Idempotent.

        The vectors are freed immediately, because ended attempts refer to them until the next full
        garbage collection, which may be minutes away.
        """
        shared, self._shared = self._shared, None
        if shared is not None:
            shared.release_vectors()
        if not self._is_closed:
            self._is_closed = True
            os.close(self.descriptor)

    def _mapped(self) -> SharedMemory:
        assert self._shared is not None, "the job is not prepared, or was stopped"
        return self._shared
