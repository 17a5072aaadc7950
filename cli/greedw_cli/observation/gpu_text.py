"""Describes the cluster's GPUs for ``greedw status`` and the dashboard."""

from collections.abc import Iterator, Sequence
from typing import Final

from greedw_cli import formatting
from greedw_daemon.runs.status import GpuStatus
from greedw_p2p.cluster.whole_runs.records import gigabytes

_COLUMNS: Final = 68
"""With its label, a line then fits into 80 columns."""


def memory_text(gpu: GpuStatus) -> str:
    """Return the used and the total memory, as far as they are known."""
    if gpu.memory_bytes is None:
        return ""
    total = f"{gigabytes(gpu.memory_bytes)} GB"
    return total if gpu.used_bytes is None else f"{gigabytes(gpu.used_bytes)} of {total}"


def load_text(gpu: GpuStatus) -> str:
    """Return the load; empty if it is unknown."""
    return "" if gpu.load_percent is None else f"{gpu.load_percent} %"


def user_text(gpu: GpuStatus) -> str:
    """Return the users. Only the driver can tell that a GPU is free."""
    users = [gpu.user] if gpu.user else []
    if gpu.other_program_bytes:
        users.append("another program")
    if users:
        return formatting.listing(users)
    return "no run or job" if gpu.used_bytes is None else "free"


def gpu_lines(gpus: Sequence[GpuStatus]) -> Iterator[str]:
    """Yield one line for each GPU, or two if any of them would be too long."""
    names = [f"{gpu.node} ({gpu.model}):" for gpu in gpus]
    states = list(map(_state_text, gpus))
    rows = list(zip(names, states, strict=True))
    is_short = all(len(name) + len(state) < _COLUMNS for name, state in rows)
    for name, state in rows:
        yield f"{name} {state}" if is_short else f"{name}\n  {state}"


def _state_text(gpu: GpuStatus) -> str:
    load = load_text(gpu)
    return ", ".join(filter(None, (memory_text(gpu), load and f"load {load}", user_text(gpu))))
