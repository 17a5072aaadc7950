"""Loader processes: forks of the worker that read a program's micro-batches."""

import gc
import os
import signal
import socket
import struct
import sys
import time
import traceback
import warnings
from collections import deque
from collections.abc import Collection
from contextlib import suppress
from typing import Final, NamedTuple, NoReturn

import threadpoolctl

from greedw_daemon.system import proc_files, system_calls
from greedw_daemon.system.parent_death import die_with_parent
from greedw_daemon.worker.process.micro_batches import batch_memory
from greedw_daemon.worker.process.micro_batches.inherited_files import InheritedFiles
from greedw_daemon.worker.snapshot_files import release_inherited_snapshots
from greedw_p2p.compute.programs.marked_lines import write_message
from greedw_p2p.compute.programs.program import Batch
from greedw_p2p.compute.programs.reading import MicroBatch, Read

_REQUEST: Final = struct.Struct("<qqq")
_MESSAGE_BYTES: Final = 1000
_INHERITED_CONNECTION: Final = (
    "the data set uses a pipe or a connection that another process has opened. "
    "Open one in each process"
)

_OOM_SCORE: Final = 700
"""Higher than the worker's OOM score, because the worker can continue without loaders."""


class LoaderError(Exception):
    """A loader failed to read a requested micro-batch."""


class Loader:
    """The worker's handle of one loader process, which replies in request order."""

    def __init__(self, read: Read, outputs: Collection[int]) -> None:
        """Fork the loader process. Of the worker's pipes, it keeps only ``outputs``.

        Raises:
            OSError: the host has no processes, descriptors or memory left.
        """
        self.pending: Final[deque[MicroBatch]] = deque()
        """Requested micro-batches that the worker has not received yet, whether read or not."""

        self._read_start_s = 0.0
        """Latest possible start time of the loader's current micro-batch."""

        self._channel, child_channel = system_calls.packet_socket_pair()
        parent = os.getpid()
        with child_channel, warnings.catch_warnings():
            # Python warns about forking with threads. A worker's threads hold no locks that the
            # child needs.
            warnings.simplefilter("ignore", DeprecationWarning)
            try:
                self._pid = os.fork()
            except OSError:
                self._channel.close()
                raise
            if self._pid == 0:
                _run_loader(child_channel, read, outputs, parent)

    def request(self, micro_batch: MicroBatch) -> None:
        """Queue a request for a micro-batch."""
        if not self.pending:
            self._read_start_s = time.monotonic()
        self.pending.append(micro_batch)
        with suppress(ConnectionError):  # the exit is detected when a reply is expected
            self._channel.send(_REQUEST.pack(*micro_batch))

    def take(self, micro_batch: MicroBatch, timeout_s: float) -> Batch:
        """Return a requested micro-batch, discarding the earlier replies.

        Raises:
            LoaderError: the loader failed to read the micro-batch, exited, or took over
                ``timeout_s`` for a reply.
        """
        try:
            while (reply := self._next_reply(timeout_s))[0] != micro_batch:
                reply[1].close()
        except TimeoutError:
            raise _timeout_error(timeout_s) from None
        return reply[1].batch()

    def discard_unwanted(self, wanted: Collection[MicroBatch], timeout_s: float) -> bool:
        """Discard replies that are not wanted. Return whether only wanted requests remain.

        Raises:
            LoaderError: the loader exited, or took over ``timeout_s`` for a micro-batch.
        """
        while self.pending and self.pending[0] not in wanted:
            try:
                self._next_reply(0)[1].close()
            except BlockingIOError:
                if time.monotonic() - self._read_start_s > timeout_s:
                    raise _timeout_error(timeout_s) from None
                return False
        return all(micro_batch in wanted for micro_batch in self.pending)

    def kill(self) -> None:
        """Kill the loader. It may remain a zombie until the worker exits."""
        self._channel.close()
        with suppress(ProcessLookupError):
            os.kill(self._pid, signal.SIGKILL)
        with suppress(ChildProcessError):
            os.waitpid(self._pid, os.WNOHANG)

    def _next_reply(self, timeout_s: float) -> "tuple[MicroBatch, _Reply]":
        """Return the next reply. Raise BlockingIOError or TimeoutError if there is none yet."""
        self._channel.settimeout(timeout_s)
        try:
            message, descriptors, _, _ = socket.recv_fds(self._channel, _MESSAGE_BYTES, 1)
        except ConnectionError:
            message, descriptors = b"", []
        if not message:
            raise LoaderError("its process has exited")
        self._read_start_s = time.monotonic()
        return self.pending.popleft(), _Reply(message.decode(errors="replace"), descriptors)


def _timeout_error(timeout_s: float) -> LoaderError:
    return LoaderError(f"it took more than {timeout_s:.0f} s for a micro-batch")


class _Reply(NamedTuple):
    """A loader's reply: the descriptor of a batch's shared memory, or an error message."""

    message: str
    descriptors: list[int]

    def batch(self) -> Batch:
        if not self.descriptors:
            raise LoaderError(self.message)
        return batch_memory.read(self.descriptors[0])

    def close(self) -> None:
        for descriptor in self.descriptors:
            os.close(descriptor)


# -- the loader process --------------------------------------------------------------------------


def _run_loader(
    channel: socket.socket, read: Read, outputs: Collection[int], parent: int
) -> NoReturn:
    """Serve requests until the worker exits or kills this process."""
    try:
        die_with_parent(parent)
        gc.freeze()  # a collection would copy all pages that are shared with the worker
        proc_files.set_oom_score(_OOM_SCORE)
        release_inherited_snapshots()
        files = InheritedFiles(kept=(channel.fileno(), *outputs))
        channel.settimeout(None)  # a script may have set a default
        threadpoolctl.threadpool_limits(1)
        if sys.modules.get("torch") is not None:
            import torch  # noqa: PLC0415 - optional

            torch.set_num_threads(1)
        while packet := channel.recv(_REQUEST.size):
            _read_one(channel, read, files, MicroBatch(*_REQUEST.unpack(packet)))
    except ConnectionError:
        pass
    except BaseException:  # noqa: BLE001 - the fork must not return to the worker's code
        write_message(traceback.format_exc().rstrip())
    finally:
        os._exit(0)


def _read_one(
    channel: socket.socket, read: Read, files: InheritedFiles, micro_batch: MicroBatch
) -> None:
    try:
        reply = _Reply("read", [batch_memory.write(read(micro_batch))])
    except Exception as error:  # noqa: BLE001 - the worker retries after any error
        reply = _Reply(f"{type(error).__name__}: {error}", [])
    if files.has_used_placeholder():
        reply.close()
        reply = _Reply(_INHERITED_CONNECTION, [])
    message = reply.message.encode(errors="replace")[:_MESSAGE_BYTES]
    socket.send_fds(channel, [message], reply.descriptors)
    reply.close()
