"""Copies vectors between the host and a GPU, through pinned memory and on a separate stream.

Rules:

1. The copy stream first waits for the current stream. That also applies to a new target, because
   queued kernels may still use the memory that the allocator has given it.
2. The current stream waits for an upload. It does not wait for a download, whose source is
   therefore protected from reuse by ``record_stream``.
3. PyTorch caches pinned buffers, and reuses one only after its copy has ended. The daemon's shared
   memory is not pinned itself, because its pages are freed while they are idle.
4. Copies are synchronous on a device without streams, and after pinning has failed. WSL2, for
   example, limits pinned memory.
"""

from collections import deque
from collections.abc import Callable, Iterator
from functools import cache
from typing import Any, Final

from greedw_p2p.compute.pytorch.tensors import Tensor, torch
from greedw_p2p.limits import MIB

PIECE_BYTES: Final = 16 * MIB
"""The host copies one piece while another one crosses the bus, which takes about a millisecond."""

Wait = Callable[[], object]


def start_download(target: Tensor, source: Tensor) -> Wait:
    """Start copying a vector to the host. Return a function that completes the copy.

    The source may be freed at once, but must not change until then.
    """
    return _stream_of(source.device).start_download(target, source)


def download(target: Tensor, source: Tensor) -> None:
    """Copy a vector to the host."""
    _copy_in_pieces(start_download, target, source)


def upload(target: Tensor, source: Tensor) -> None:
    """Copy a vector from the host, which may then change it."""
    _copy_in_pieces(_stream_of(target.device).start_upload, target, source)


def to_device(values: Tensor, device: torch.device) -> Tensor:
    """Return a vector on a device; the same object if it is there already."""
    if not values.is_cpu or torch.device(device).type == "cpu":
        return values.to(device)
    moved = torch.empty_like(values, device=device)
    upload(moved, values)
    return moved


def _copy_in_pieces(
    start: Callable[[Tensor, Tensor], Wait], target: Tensor, source: Tensor
) -> None:
    """Copy with at most two pieces in flight, which bounds the pinned memory."""
    waits = deque[Wait]()
    for piece in _pieces_of(source):
        waits.append(start(target[piece], source[piece]))
        if len(waits) > 1:
            waits.popleft()()
    for wait in waits:
        wait()


def _pieces_of(vector: Tensor) -> Iterator[slice]:
    elements = PIECE_BYTES // vector.element_size()
    return (slice(first, first + elements) for first in range(0, len(vector), elements))


class _CopyStream:
    def __init__(self, device: torch.device) -> None:
        self._device = device
        self._module: Any = torch.get_device_module(device)
        self._is_usable = device.type != "cpu" and hasattr(self._module, "Stream")
        self._stream: Any = self._module.Stream(device) if self._is_usable else None

    def start_download(self, target: Tensor, source: Tensor) -> Wait:
        pinned = self._pinned_like(source)
        if pinned is None:
            return _copy_now(target, source)
        event = self._enqueue(pinned, source)
        source.record_stream(self._stream)

        def complete() -> None:
            event.synchronize()
            target.copy_(pinned)

        return complete

    def start_upload(self, target: Tensor, source: Tensor) -> Wait:
        pinned = self._pinned_like(target)
        if pinned is None:
            return _copy_now(target, source)
        pinned.copy_(source)
        wait: Wait = self._enqueue(target, pinned).synchronize
        self._module.current_stream(self._device).wait_stream(self._stream)
        return wait

    def _enqueue(self, target: Tensor, source: Tensor) -> Any:  # noqa: ANN401
        """Queue a copy after the current stream's kernels, and return the event of its end."""
        self._stream.wait_stream(self._module.current_stream(self._device))
        with self._module.stream(self._stream):
            target.copy_(source, non_blocking=True)
        return self._stream.record_event()

    def _pinned_like(self, tensor: Tensor) -> Tensor | None:
        if self._is_usable:
            try:
                return tensor.new_empty(tensor.shape, device="cpu", pin_memory=True)
            except RuntimeError:  # if the device has failed, the synchronous copy reports that
                self._is_usable = False
        return None


_stream_of: Final = cache(_CopyStream)


def _copy_now(target: Tensor, source: Tensor) -> Wait:
    target.copy_(source)
    return lambda: None
