"""In-process simulation of the rounds that several nodes compute for a program's job."""

import os
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import msgspec
import numpy as np

from greedw_daemon.jobs.job_request import JobRequest
from greedw_p2p.compute.jobs.job import StateBytes
from greedw_p2p.compute.programs.flat_layout import FlatLayout
from greedw_p2p.compute.programs.model_file import ModelFile
from greedw_p2p.compute.programs.rounds.runner import ProgramRunner
from greedw_p2p.compute.programs.stored_model import model_file_of
from greedw_p2p.compute.snapshot import Snapshot, write_snapshot
from greedw_p2p.description.kinds import PROGRAM, PROGRAM_DEFAULTS
from greedw_p2p.description.mode import Reduction
from greedw_p2p.description.program_settings import ProgramOptions, ProgramSettings
from greedw_p2p.description.spec import JobSpec
from greedw_p2p.ids import JobId
from greedw_p2p.kernels import bfloat16, quantization, summation
from greedw_p2p.kernels.arrays import Floats, aligned_floats
from greedw_p2p.loading.program_loader import ProgramLoader
from greedw_p2p.loading.registry import open_data, open_replica, state_arrays
from greedw_p2p.reduction.layout import ElementKind
from greedw_p2p.reduction.parts import MetricSums
from tests.support.specs import changed_spec, make_spec

Split = Sequence[tuple[int, int]]
"""Each node's (first micro-batch, count), in the order in which the shares are summed."""


def examine_program(
    path: Path, programs: ProgramLoader | None = None, **options: object
) -> tuple[JobSpec, str]:
    """Return the job that ``greedw train`` would start, and its notes."""
    length = {} if "steps" in options else {"epochs": 3}
    request = JobRequest.parse({"kind": PROGRAM, "program": "0" * 32} | length | options)
    facts = (programs or ProgramLoader()).inspect(str(path), request.data_use())
    spec = msgspec.structs.replace(request.spec(JobId("plain-1"), facts), data_dir=str(path))
    return spec, "\n".join(facts.description)


def spec_of(path: Path, **changes: Any) -> JobSpec:
    """Return a job spec like the daemon's, with micro-batches of 4 regardless of the loss."""
    settings = changes.pop("program", ProgramSettings())
    seed, batch = changes.get("seed", PROGRAM_DEFAULTS.seed), changes.get("batch", 16)
    use = ProgramOptions(seed, batch, changes.get("micro_batch_size", 4), settings.precision)
    facts = open_data(PROGRAM, str(path), use)
    spec = make_spec(
        id="train-1",
        kind=PROGRAM,
        data_dir=str(path),
        data_digest=facts.digest,
        samples=facts.samples,
        held_out=facts.held_out,
        epochs=4,
        batch=16,
        learning_rate=0.1,
        momentum=PROGRAM_DEFAULTS.momentum,
        seed=PROGRAM_DEFAULTS.seed,
        payload_bytes=facts.payload_bytes,
        micro_batch_size=4,
        program=msgspec.structs.replace(settings, findings=facts.findings),
    )
    return changed_spec(spec, **changes)


ADD = {
    ElementKind.FLOAT32: summation.sum_parts,
    ElementKind.INT64: summation.sum_integer_parts,
    ElementKind.INT8_BLOCKS: quantization.sum_quantized_parts,
    ElementKind.BFLOAT16_BLOCKS: bfloat16.sum_parts,
}
DIVIDE = {
    ElementKind.FLOAT32: summation.sum_slots,
    ElementKind.INT8_BLOCKS: quantization.sum_quantized_slots,
    ElementKind.BFLOAT16_BLOCKS: bfloat16.sum_slots,
}


def notes_of(path: Path, **use: Any) -> str:
    """Return the notes that ``check`` and ``train`` print, one per line."""
    return "\n".join(
        open_data(PROGRAM, str(path), ProgramOptions(**{"seed": 1, "batch": 32} | use)).description
    )


def no_step():
    pass


def snapshot_of(replica: Any, metadata: dict[str, str] | None = None, **options: Any) -> Snapshot:
    """Write a replica's state to a file, as a worker does."""
    with tempfile.TemporaryFile() as file:
        content = replica.snapshot(**options).with_metadata(metadata or {})
        write_snapshot(file.fileno(), content, replica.digest())
        return Snapshot(os.dup(file.fileno()))


def flat_state(spec: JobSpec, snapshot: Snapshot) -> StateBytes:
    """Return the parameters and the built-in optimizer's vectors, as ``export`` reads them."""
    arrays = state_arrays(spec)
    state = aligned_floats(sum(array.nbytes for array in arrays) // 4).view(np.uint8)
    for array in arrays:
        if array.name in snapshot.arrays:
            snapshot.read_array(array.name, state[array.offset :][: array.nbytes].data)
    return state


class Rounds:
    """The replicas of a job, whose rounds are split among any number of simulated nodes."""

    def __init__(
        self, spec: JobSpec, nodes: int = 1, programs: ProgramLoader | None = None
    ) -> None:
        self.spec = spec
        self.replicas: list[Any] = []
        for _ in range(nodes):
            replica = open_replica(spec, programs)
            replica.warm()
            replica.initialize()
            self.replicas.append(replica)
        self.replica: Any = self.replicas[0]
        self.number = 0
        self.losses: list[float] = []

    @property
    def state(self) -> StateBytes:
        """A copy of the first replica's state."""
        return flat_state(self.spec, snapshot_of(self.replica))

    @property
    def backend(self) -> Any:
        """The first replica's model backend."""
        return self.runner._backend

    @property
    def runner(self) -> ProgramRunner:
        """The first replica's reader of samples."""
        if trainer := getattr(self.replica, "trainer", None):
            return trainer.runner
        return self.replica.job._runner

    @property
    def flat(self) -> FlatLayout:
        """The layout of the model's vector."""
        return FlatLayout.from_arrays(self.backend.buffers, self.backend.trained)

    @property
    def model_file(self) -> ModelFile:
        """The description of the model that ``export`` reads."""
        return model_file_of(self.runner._program, self.backend)

    def share(self, replica: Any, start: int, count: int) -> tuple[Floats, MetricSums]:
        """Compute one share of the next round."""
        share, ready = aligned_floats(replica.layout.gradient.elements), list[int]()
        replica.begin_share(count, no_step, extends=False)
        metrics = replica.compute(self.number, start, count, gradient=share, ready=ready.append)
        assert ready == list(replica.layout.gradient.send_order)
        assert metrics.samples == count
        return share, metrics

    def sum(self, split: Split | None = None) -> Floats:
        """Return the sum of all shares of the next round."""
        start, stop = self.spec.batch_range(self.number)
        size, metric_sums, total = self.spec.unit_samples, MetricSums(0, 0.0, 0), None
        for node, (first, count) in enumerate(split or [(0, stop)]):
            begin, end = min(start + first * size, stop), min(start + (first + count) * size, stop)
            replica = self.replicas[node % len(self.replicas)]
            share, partial = self.share(replica, begin, end - begin)
            metric_sums = metric_sums.plus(partial)
            if total is None:
                total = share
            else:
                ADD[replica.layout.gradient.kind](total, total, [share])
        self.losses.append(metric_sums.mean_loss)
        self.metric_sums = metric_sums
        assert total is not None
        return total

    def mean(self, split: Split | None = None) -> Floats:
        """Return the result of the next round."""
        result = self.sum(split)
        if self.spec.mode.reduction is not Reduction.EXACT:
            divide = DIVIDE[self.replica.layout.gradient.kind]
            start, stop = self.spec.batch_range(self.number)
            no_slots = np.empty((0, 1, 0), np.float32)
            divide(result, result, no_slots, 0, 0, len(result), np.float32(stop - start))
        return result

    def step(self, split: Split | None = None) -> None:
        """Compute a data-parallel round and apply it."""
        result = self.mean(split)
        unchanged = result.copy()
        for replica in self.replicas:
            replica.apply(self.number, result)
        assert result.tobytes() == unchanged.tobytes(), "peers may still fetch the result"
        self.number += 1

    def train(self) -> None:
        """Train a round in single-node mode."""
        self.metric_sums = self.replica.train(self.number)
        self.losses.append(self.metric_sums.mean_loss)
        self.number += 1

    def evaluate(self) -> MetricSums:
        return self.replica.evaluate(0, self.spec.held_out)

    def arrays(self) -> dict[str, Any]:
        """Return the trained model's arrays under the names that its framework uses."""
        return arrays_of(self.model_file, self.state, self.number)


def arrays_of(file: ModelFile, state: StateBytes, rounds: int) -> dict[str, Any]:
    """Return the ``state_dict`` that a model file describes, as numpy arrays."""
    row, by_name = state.view(np.float32), {tensor.name: tensor for tensor in file.tensors}
    if not file.is_torch:
        return {name: tensor.in_row(row).copy() for name, tensor in by_name.items()}
    from greedw_p2p.compute.pytorch.export import (  # noqa: PLC0415
        file_formats,
        saving,
    )

    tensors = {key: by_name[name] for key, name in file.keys.items()}
    tensors |= {t.name: t for t in file.tensors if t.is_trained}
    return file_formats.arrays_of(
        {key: saving.tensor_of(t, row, rounds) for key, t in tensors.items() if t.is_stored}
    )
