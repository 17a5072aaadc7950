"""Copying of a PyTorch replica's sums to the reduced vector, and of a result to the device.

Each bucket crosses between host and device once in each direction. On the CPU, there is no copy.
"""

from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Final, cast

import numpy as np
from torch import dtype

from greedw_p2p.compute.jobs.formats.exact import RANGE, fraction_bits, mean_divisor
from greedw_p2p.compute.jobs.job import Gradient
from greedw_p2p.compute.programs.flat_layout import FlatLayout
from greedw_p2p.compute.pytorch.state.model_state import ModelState
from greedw_p2p.compute.pytorch.state.share_sums import WriteSum, write_scaled
from greedw_p2p.compute.pytorch.tensors import Tensor, torch, widest_float
from greedw_p2p.compute.pytorch.training.tensor_updates import divide
from greedw_p2p.compute.pytorch.transfers import Wait, download, start_download, to_device
from greedw_p2p.description.spec import JobSpec
from greedw_p2p.kernels import fixed_point
from greedw_p2p.kernels.arrays import Floats


class VectorSink:
    """A ``BucketSink`` that writes into a float32 vector on the host.

    A bucket's copy from a device is awaited only when the next bucket is complete, so that the
    device has work queued in the meantime.
    """

    def __init__(
        self,
        flat: FlatLayout,
        device: torch.device,
        vector: Floats,
        ready: Callable[[int], None],
        write: WriteSum = write_scaled,
    ) -> None:
        self.next_bucket, self.flat, self.write = 0, flat, write
        self._device, self._vector, self._ready = device, torch.from_numpy(vector), ready
        self._is_on_host = device.type == "cpu"
        self._copies: deque[Wait] = deque()
        """The copies of the newest buckets, which have not been reported."""

    def target(self) -> Tensor:
        """Return the tensor for the next bucket."""
        part = self._host_part(self.next_bucket)
        return part if self._is_on_host else torch.empty_like(part, device=self._device)

    def put(self, values: Tensor) -> None:
        """Start copying a bucket to the host, and report the buckets that have arrived."""
        if self._is_on_host:
            self.next_bucket += 1
            self._ready(self.next_bucket - 1)
            return
        part = self._host_part(self.next_bucket)
        self._copies.append(start_download(part, values))
        self.next_bucket += 1
        is_last = self.next_bucket == len(self.flat.buckets)
        while len(self._copies) > (0 if is_last else 1):
            bucket = self.next_bucket - len(self._copies)
            self._copies[0]()
            self._copies.popleft()
            self._ready(bucket)

    def abort(self) -> None:
        """Write zeros for the buckets that have not been reported."""
        for bucket in range(self.next_bucket - len(self._copies), len(self.flat.buckets)):
            self._host_part(bucket).zero_()
            self._ready(bucket)

    def _host_part(self, bucket: int) -> Tensor:
        return self._vector[self.flat.slice_of(bucket)]


class FixedPointSink:
    """A ``BucketSink`` that adds micro-batches to int64 sums on the device (``exact.py``)."""

    def __init__(self, spec: JobSpec, state: ModelState) -> None:
        self.next_bucket = 0
        self.flat = state.flat
        self.write: WriteSum = write_scaled
        self._spec, self._state = spec, state
        self._scale: Final = 2.0 ** fraction_bits(spec)
        self._total: Final = torch.zeros(
            state.flat.elements, dtype=torch.int64, device=state.device
        )
        self._fits: list[Tensor | bool] = []
        self._output: tuple[Tensor, Callable[[int], None]] | None = None
        fixed_point.warm()

    def clear(self) -> None:
        """Start a new share."""
        self._total.zero_()
        self._fits = []

    def begin(self, gradient: Gradient | None, ready: Callable[[int], None]) -> None:
        """Start a micro-batch. The last one passes ``gradient``, which receives the sums."""
        self.next_bucket, self._output = 0, None
        if gradient is not None:
            self._output = torch.from_numpy(gradient.view(np.int64)), ready

    def target(self) -> Tensor:
        """Return the tensor for the next bucket."""
        elements = self._state.flat.buckets[self.next_bucket]
        return torch.empty(elements, dtype=torch.float32, device=self._state.device)

    def put(self, values: Tensor) -> None:
        """Round a micro-batch's bucket and add it. A value out of range counts as 0."""
        span, limit = self._state.flat.slice_of(self.next_bucket), self._scale * RANGE
        total = self._total[span]
        if total.is_cpu:
            bounds = np.float32(self._scale), np.float32(limit)
            self._fits.append(fixed_point.add_fixed(total.numpy(), values.numpy(), *bounds, True))  # noqa: FBT003
        else:
            fits = values.mul_(self._scale).abs() <= limit
            all_fit = fits.all()  # a retry after a failed allocation must not add twice
            total.add_(values.masked_fill_(~fits, 0).round_().long())
            self._fits.append(all_fit)
        self.next_bucket += 1
        if self._output is not None:
            download(self._output[0][span], total)
            self._output[1](self.next_bucket - 1)

    def abort(self) -> None:
        """Write zeros for the remaining buckets of the last micro-batch."""
        if self._output is not None:
            for bucket in range(self.next_bucket, len(self._state.flat.buckets)):
                self._output[0][self._state.flat.slice_of(bucket)].zero_()
                self._output[1](bucket)

    def overflowed_bucket(self) -> int | None:
        """Return a bucket that has had a value out of range since the last call, or None."""
        fits, self._fits = self._fits, []
        if fits and not isinstance(fits[0], bool):
            stacked = torch.stack([one for one in fits if isinstance(one, Tensor)])
            fits = list[Tensor | bool]() if stacked.all() else stacked.tolist()
        return fits.index(False) % len(self._state.flat.buckets) if False in fits else None

    def means(self, round_number: int) -> Iterator[Tensor]:
        """Yield the buckets of the mean, rounded as a data-parallel round rounds them."""
        device, divisor = self._state.device, mean_divisor(self._spec, round_number)
        place = device if widest_float(device) is torch.float64 else "cpu"
        for bucket in range(len(self._state.flat.buckets)):
            total = self._total[self._state.flat.slice_of(bucket)].to(place).double()
            yield divide(total, divisor, out=total).float().to(device)


def split_result(
    state: ModelState,
    flat: FlatLayout,
    buckets: Iterable[Tensor],
    *,
    must_copy: bool,
    dtypes: Sequence[dtype] = (),
) -> tuple[Tensor, list[Tensor | None]]:
    """Return the mean change of the buffers, and each parameter's gradient on the device.

    Args:
        state: the model's state.
        flat: the layout of the mean.
        buckets: the buckets of the mean, on the host or on the device.
        must_copy: whether the gradients must not share memory with the buckets.
        dtypes: the dtype of each gradient, if not all are float32.
    """
    dtype_at = {one.start: kind for one, kind in zip(flat.trained, dtypes, strict=False)}
    change, has_halves = state.buffers.stored, torch.bfloat16 in dtypes
    gradients: dict[int, Tensor] = {}
    for bucket, values in enumerate(buckets):
        if not bucket and flat.buffer_elements:
            change = to_device(values, state.device)
            continue
        first, arrays = flat.slice_of(bucket).start, flat.bucket_arrays[bucket]
        indices = torch.from_numpy(flat.metadata_indices[bucket][: len(arrays) + 1] - first)
        *counts, weight = cast("list[float]", values[indices].tolist())
        if not any(counts):
            continue
        moved = to_device(values, state.device)
        if weight:
            moved = divide(moved, weight, out=None if moved is values else moved)
        elif must_copy and moved is values and not has_halves:
            moved = moved.clone()
        offset = moved.storage_offset() - first
        for at, count in zip(arrays, counts, strict=True):
            if count:
                part = moved.as_strided((at.stop - at.start,), (1,), offset + at.start)
                # No view may keep the float32 bucket on the device.
                gradients[at.start] = part.to(dtype_at[at.start], copy=True) if has_halves else part
    return change, [gradients.get(location.start) for location in flat.trained]
