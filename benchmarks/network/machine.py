"""Memory use of local processes."""

import contextlib
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Final, Self

from network.results import Memory

POLL_S: Final = 0.2
KIB_PER_MIB: Final = 1024.0


def memory_kib(pid: int) -> dict[str, int]:
    """Return a process's RssAnon, RssFile and RssShmem, or an empty dict if it has exited."""
    with contextlib.suppress(OSError):
        lines = Path(f"/proc/{pid}/status").read_text(encoding="ascii").splitlines()
        return {
            name: int(value.split()[0])
            for name, _, value in (line.partition(":") for line in lines)
            if name.startswith("Rss")
        }
    return {}


class MemoryWatch:
    """Samples the peak memory of daemons and workers while the context is active.

    Shared memory, which holds only a job's buffers, is counted separately.
    """

    def __init__(self, nodes: int, processes: Callable[[int], list[int]]) -> None:
        """Record the idle sizes. ``processes`` returns a node's process ids, daemon first."""
        self._nodes = nodes
        self._processes = processes
        self._idle = [self._own(processes(number)[0]) for number in range(nodes)]
        self._daemon = list(self._idle)
        self._worker = [0.0] * nodes
        self._shared = [0.0] * nodes
        self._ended = threading.Event()
        self._thread: threading.Thread | None = None

    def __enter__(self) -> Self:
        self._ended.clear()
        self._thread = threading.Thread(target=self._sample, name="memory", daemon=True)
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._ended.set()
        assert self._thread is not None
        self._thread.join()

    def peak(self) -> Memory:
        """Return the peak values over all nodes so far."""
        return Memory(
            daemon_idle_mib=max(self._idle),
            daemon_grown_mib=max(
                daemon - idle for daemon, idle in zip(self._daemon, self._idle, strict=True)
            ),
            worker_mib=max(self._worker),
            shared_mib=max(self._shared),
        )

    def _sample(self) -> None:
        while not self._ended.wait(POLL_S):
            for number in range(self._nodes):
                daemon, *workers = self._processes(number)
                held = memory_kib(daemon)
                self._daemon[number] = max(self._daemon[number], self._own(daemon))
                shared = held.get("RssShmem", 0) / KIB_PER_MIB
                self._shared[number] = max(self._shared[number], shared)
                workers_mib = sum(self._own(pid) for pid in workers)
                self._worker[number] = max(self._worker[number], workers_mib)

    @staticmethod
    def _own(pid: int) -> float:
        return memory_kib(pid).get("RssAnon", 0) / KIB_PER_MIB
