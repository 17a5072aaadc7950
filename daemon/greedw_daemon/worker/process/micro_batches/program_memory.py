"""Checks that a program fits into this machine's memory, before it runs at full size.

The kernel does not refuse allocations; it kills a process that uses too much. The memory for a
job's parameters, gradients and optimizer state follows from the model's size. The activation memory
of a micro-batch is known only by computing one, so it is extrapolated from a few samples.
"""

from collections.abc import Callable
from typing import Final

from greedw_daemon.system import proc_files
from greedw_daemon.system.measurements import available_bytes
from greedw_daemon.system.system_calls import trim_heap
from greedw_daemon.worker.footprint import footprint_bytes
from greedw_p2p.compute.jobs.job import Gradient
from greedw_p2p.compute.jobs.replica import Replica
from greedw_p2p.compute.program_errors import ProgramError
from greedw_p2p.compute.programs.host import ProgramHost
from greedw_p2p.description.spec import JobSpec
from greedw_p2p.limits import MIB

_DRY_RUN_SAMPLES: Final = 2
"""Number of samples in the dry run: the minimum for batch normalization."""


_ACTIVATION_MARGIN: Final = 2
"""Safety factor by which the memory budget for activations is divided, as samples vary in size."""


def check_vectors(spec: JobSpec, free: Callable[[], int] = available_bytes) -> None:
    """Refuse a job whose model is too large, before the model is built.

    Raises:
        ProgramError: the model is too large. The message has the needed and the free memory.
    """
    needed_bytes = footprint_bytes(spec)
    if needed_bytes > (available := free()):
        hint = "use a smaller model"
        if needed_bytes - spec.sizes.optimizer_bytes <= available:
            hint = (
                "use SGD, which keeps no optimizer state: --optimizer sgd, or torch.optim.SGD if "
                "your code creates the optimizer"
            )
        raise _too_large(needed_bytes, available, hint)


def check_micro_batch(
    replica: Replica,
    spec: JobSpec,
    gradient: Gradient,
    host: ProgramHost,
    free: Callable[[], int] = available_bytes,
) -> None:
    """Fit the micro-batch size to the free memory; refuse a fixed size that is too large.

    Raises:
        ProgramError: a micro-batch is too large. The message has the needed and the free memory.
    """
    micro_batch_size = spec.mode.micro_batch_size
    full_samples = min(micro_batch_size, spec.batch, spec.samples)
    dry_run_samples = min(max(_DRY_RUN_SAMPLES, spec.pass_samples_min), full_samples)

    def bytes_used_by(samples: int) -> int:
        replica.begin_share(samples, lambda: None, extends=False)
        return _peak_growth(
            lambda: replica.compute(0, 0, samples, gradient=gradient, ready=lambda _: None)
        )

    if spec.has_flexible_micro_batch:
        step_samples = spec.batch
        dry_run_samples = min(max(_DRY_RUN_SAMPLES, spec.part_samples), spec.batch, spec.samples)
        host.micro_batch_max = dry_run_samples
        if spec.script is None:  # a script's admission has made the one-time allocations
            bytes_used_by(dry_run_samples)
        budget_bytes = max(free() - footprint_bytes(spec), free() // 2) // _ACTIVATION_MARGIN
        _raise_size_limit(host, bytes_used_by, step_samples, budget_bytes)
        return
    dry_run_bytes = bytes_used_by(dry_run_samples)
    # Linear scaling is an upper bound, because some memory does not depend on the sample count.
    if dry_run_bytes * full_samples <= (available := free()) * dry_run_samples:
        return
    needed_bytes = 2 * dry_run_bytes
    if needed_bytes <= available and 2 * dry_run_samples <= full_samples:
        double_dry_run_bytes = bytes_used_by(2 * dry_run_samples)
        needed_bytes = (
            double_dry_run_bytes
            + (double_dry_run_bytes - dry_run_bytes)
            * (full_samples - 2 * dry_run_samples)
            // dry_run_samples
        )
    if needed_bytes > available:
        hint = f"use a smaller micro-batch: --micro-batch {dry_run_samples}"
        if spec.program and spec.program.findings and not spec.program.findings.is_splittable:
            hint = "batches stay whole, so choose a smaller --batch"
        raise _too_large(needed_bytes, available, hint)


def _raise_size_limit(
    host: ProgramHost, bytes_used_by: Callable[[int], int], samples: int, budget_bytes: int
) -> None:
    """Raise ``micro_batch_max`` toward ``samples``, as far as the activations fit a budget.

    Linear scaling is an upper bound, so each size that is tried fits if the previous one did.
    """
    while (size := host.micro_batch_max) < samples:
        fitting = size * budget_bytes // max(bytes_used_by(size), 1)
        host.micro_batch_max = max(fitting, 1)
        if fitting < 2 * size:
            return


def memory_headroom(work: Callable[[], object]) -> float:
    """Run ``work``, and return the ratio of the free memory to the memory that it used."""
    return available_bytes() / max(_peak_growth(work), 1)


def _too_large(needed_bytes: int, available: int, hint: str) -> ProgramError:
    free = f"{available / MIB:,.0f} MiB are free"
    return ProgramError(
        f"it needs about {needed_bytes / MIB:,.0f} MiB of memory, and {free}", hint=hint
    )


def _peak_growth(work: Callable[[], object]) -> int:
    """Return the peak memory growth during ``work``, or 0 if the kernel does not report it."""
    trim_heap()  # reuse of freed memory would hide the growth
    proc_files.reset_peak_rss()
    before = proc_files.peak_rss_bytes()
    work()
    return proc_files.peak_rss_bytes() - before
