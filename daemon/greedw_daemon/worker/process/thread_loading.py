"""Job loading in a script's worker thread, which must leave the script's process as it is."""

from collections.abc import Callable
from functools import cache
from pathlib import Path
from typing import Final

from greedw_daemon.worker.messages import ProbeData, Report
from greedw_daemon.worker.process.job_loading import JobLoader
from greedw_daemon.worker.resources import WorkerResources
from greedw_p2p.compute.jobs.job import DataSetInfo
from greedw_p2p.compute.program_errors import ProgramError
from greedw_p2p.compute.programs.program import Program
from greedw_p2p.compute.pytorch.torch_backend import TorchBackend
from greedw_p2p.description.program_settings import DIGEST_LAYOUT, ProgramOptions
from greedw_p2p.loading.program_loader import ProgramLoader
from greedw_p2p.scripts.member.thread_program import ThreadProgram
from greedw_p2p.scripts.script_process.shared_objects import SharedObjects


class ThreadJobLoader(JobLoader):
    """Opens the job of the script around it, with another machine's analysis."""

    _OUTPUTS = ()  # the standard streams belong to the script, which may have redirected them

    def __init__(
        self,
        objects: SharedObjects,
        data_digest: str,
        resources: WorkerResources,
        report: Callable[[Report], None],
    ) -> None:
        """``data_digest`` is that of the other machines' specs, in hexadecimal."""
        super().__init__(1, resources, report)
        self._objects: Final = objects
        self._data_digest: Final = data_digest

    @property
    def _backend(self) -> TorchBackend | None:
        backend = self._programs.backend
        assert isinstance(backend, TorchBackend | None), "a script has a PyTorch model"
        return backend

    def open_data(self, request: ProbeData) -> DataSetInfo:
        """Adopt the analysis; raises ProgramError unless that gives the other machines' job."""
        options = request.options
        if not isinstance(options, ProgramOptions) or options.analysis is None:
            raise ProgramError("no other machine has analyzed the job")
        program = self._programs.load(request.data_dir)
        # The guards have compared these weights, and the script may have changed unused ones.
        program.known_frozen = options.analysis.frozen
        # Prefetching may have advanced the generator of the checksum's seeded order.
        # A job with a recorded epoch does not use that order, and the admission covers the samples.
        if self._objects.recipe.orders.has_recorded_epoch:
            program.checksum = DIGEST_LAYOUT.unpack(bytes.fromhex(self._data_digest))[1]
        info = super().open_data(request)
        assert self._backend is not None, "the model has been built"
        if not self._objects.are_copied(self._backend.replicated_tensors):
            raise ProgramError("the job's state has tensors that the script would share")
        if info.digest.hex() != self._data_digest:
            raise ProgramError("the script's variables have changed since its set-up")
        return info

    def begin_turn(self) -> None:
        """Keep the script's writes since the previous turn from counting as a step's."""
        if self._backend is not None:
            self._backend.state.guard.accept()

    def end_turn(self) -> None:
        """Tell the script about the steps' writes to its own tensors."""
        if self._backend is not None:
            self._objects.note_writes(self._backend.state.guard.written())

    def close(self) -> None:
        """End the loader processes, and remove the hooks from the script's parameters."""
        self._host.close_job()
        if self._backend is not None:
            self._backend.remove_hooks()

    def _create_programs(self) -> ProgramLoader:
        @cache
        def load(path: str) -> Program:
            program = ThreadProgram(Path(path), self._objects, self._host)
            program.read_data()
            return program

        return ProgramLoader(self._host, load)

    def _isolate(self, directory: Path) -> None:
        """Do nothing, because the process belongs to the script."""

    def _limit_threads(self, kind: str) -> None:
        """Keep the script's number of threads, which determines the rounding of its own steps."""
