"""In-process simulation of the rounds that several nodes compute for a program's job."""

from collections.abc import Sequence
from pathlib import Path
from typing import Any

import msgspec
import numpy as np

from greedw_daemon.jobs.job_request import JobRequest
from greedw_p2p.ids import JobId
from greedw_p2p.jobs.job import StateBytes
from greedw_p2p.jobs.kinds import PROGRAM, PROGRAM_DEFAULTS
from greedw_p2p.jobs.programs.trained import model_file_of
from greedw_p2p.jobs.registry import open_data, open_job
from greedw_p2p.jobs.spec import JobSpec, Reduction
from greedw_p2p.kernels import quantization, summation
from greedw_p2p.kernels.arrays import Floats, aligned_floats
from greedw_p2p.programs.model_file import ModelFile
from greedw_p2p.programs.settings import ProgramOptions, ProgramSettings
from greedw_p2p.reduction.parts import MetricSums

Split = Sequence[tuple[int, int]]
"""Each node's (first micro-batch, count), in the order in which the shares are summed."""


def examine_program(path: Path, **options: object) -> tuple[JobSpec, str]:
    """Return the job that ``greedw train`` would start, and its notes."""
    request = JobRequest.parse({"kind": PROGRAM, "program": "0" * 32, "epochs": 3} | options)
    facts = open_data(PROGRAM, str(path), request.data_use())
    spec = msgspec.structs.replace(request.spec(JobId("plain-1"), facts), data_dir=str(path))
    return spec, "\n".join(facts.description)


def spec_of(path: Path, **changes: Any) -> JobSpec:
    """Return a job spec like the daemon's, with micro-batches of 4 regardless of the loss."""
    settings = changes.pop("program", ProgramSettings())
    seed, batch = changes.get("seed", PROGRAM_DEFAULTS.seed), changes.get("batch", 16)
    use = ProgramOptions(seed, batch, changes.get("micro_batch_size", 4), settings.precision)
    facts = open_data(PROGRAM, str(path), use)
    spec = JobSpec(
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
    return msgspec.structs.replace(spec, **changes)


ADD = {
    Reduction.FLOAT32: summation.sum_parts,
    Reduction.EXACT: summation.sum_integer_parts,
    Reduction.INT8: quantization.sum_quantized_parts,
}


def notes_of(path: Path, **use: Any) -> str:
    """Return the notes that ``check`` and ``train`` print, one per line."""
    return "\n".join(
        open_data(PROGRAM, str(path), ProgramOptions(**{"seed": 1, "batch": 32} | use)).description
    )


class Rounds:
    """A replica of a job, whose rounds are split among any number of simulated nodes."""

    def __init__(self, spec: JobSpec, nodes: int = 1) -> None:
        self.spec = spec
        self.jobs = [open_job(spec) for _ in range(nodes)]
        self.job: Any = self.jobs[0]
        self.program: Any = getattr(self.job, "_job", self.job)
        """The job without its reduction wrapper."""

        self.job.warm()
        self.state, self.other = self.memory(), self.memory()
        self.job.initial_state(self.state)
        self.number = 0
        self.losses: list[float] = []

    def memory(self) -> StateBytes:
        return aligned_floats(self.job.layout.state_bytes // 4).view(np.uint8)

    def sum(self, split: Split | None = None) -> Floats:
        """Return the sum of all shares of the next round."""
        start, stop = self.spec.batch_range(self.number)
        micro_batch_size, metric_sums, total = (
            self.spec.micro_batch_size,
            MetricSums(0, 0.0, 0),
            None,
        )
        for node, (first, count) in enumerate(split or [(0, stop)]):
            begin, end = (
                min(start + first * micro_batch_size, stop),
                min(start + (first + count) * micro_batch_size, stop),
            )
            share, ready_buckets = aligned_floats(self.job.layout.gradient.elements), list[int]()
            job = self.jobs[node % len(self.jobs)]
            partial = job.compute(
                self.state,
                self.number,
                begin,
                end - begin,
                gradient=share,
                ready=ready_buckets.append,
            )
            assert ready_buckets == list(job.layout.gradient.send_order)
            assert partial.samples == end - begin
            metric_sums = metric_sums.plus(partial)
            if total is None:
                total = share
            else:
                ADD[self.spec.reduction](total, total, [share])
        self.losses.append(metric_sums.mean_loss)
        self.metric_sums = metric_sums
        assert total is not None
        return total

    def step(self, split: Split | None = None) -> None:
        """Compute a round and apply it."""
        result = self.sum(split)
        if self.spec.reduction is not Reduction.EXACT:
            is_quantized = self.spec.reduction is Reduction.INT8
            divide = quantization.sum_quantized_slots if is_quantized else summation.sum_slots
            start, stop = self.spec.batch_range(self.number)
            no_slots = np.empty((0, 1, 0), np.float32)
            divide(result, result, no_slots, 0, 0, len(result), np.float32(stop - start))
        self.job.apply(self.state, self.number, result, self.other)
        self.state, self.other = self.other, self.state
        self.number += 1

    def arrays(self) -> dict[str, Any]:
        """Return the trained model's arrays under the names that its framework uses."""
        job = getattr(self.program, "inner", self.program)
        return arrays_of(model_file_of(job._program, job._backend), self.state, self.number)


def arrays_of(file: ModelFile, state: StateBytes, rounds: int) -> dict[str, Any]:
    """Return the ``state_dict`` that a model file describes, as numpy arrays."""
    row, by_name = state.view(np.float32), {tensor.name: tensor for tensor in file.tensors}
    if not file.is_torch:
        return {name: tensor.in_row(row).copy() for name, tensor in by_name.items()}
    from greedw_p2p.programs.pytorch import file_formats, saving  # noqa: PLC0415

    tensors = {key: by_name[name] for key, name in file.keys.items()}
    tensors |= {t.name: t for t in file.tensors if t.is_trained}
    return file_formats.arrays_of(
        {key: saving.tensor_of(t, row, rounds) for key, t in tensors.items() if t.is_stored}
    )
