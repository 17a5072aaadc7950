"""A PyTorch device named ``strict`` that stands in for a GPU. Importing this module registers it.

Its tensors live in ordinary memory, and CPU kernels compute them. Like a GPU, it

- rejects ``numpy()``, and operations that mix its tensors with CPU tensors other than scalars;
- runs ``backward()`` and its hooks on its own thread;
- has its own generator, which draws the same numbers as the CPU's for the same seed;
- adds in a random order in a half-precision ``index_add_``;
- is unusable in a forked child, and after an index or a label out of range;
- raises ``torch.OutOfMemoryError`` above ``STATE.limit_bytes``;
- keeps freed memory reserved until ``empty_cache()``, and fails on a storage that was resized to 0;
- has streams, and pinned memory from ``new_empty``. Kernels run at once, but a non-blocking copy
  that lacks synchronization raises ``StreamRaceError``, or leaves NaN on the host.

It does not imitate speed, races between kernels, a GPU's other rounding or sparse tensors.
``gpu_libraries`` adds LSTMs and ``torch.compile``.

Usage: the device cannot be unregistered, and must be registered before the first ``backward()``,
so never import this module in pytest's process. ``device_runs`` has both alternatives:

- ``run_on_device(function, *arguments)`` calls a test module's function in a new process.
- ``ON_DEVICE + source`` is a program that imports this module as ``strict_device``, also in a
  daemon's worker. The device ``auto`` then selects it, and ``cpu`` does not.

``COPIES`` counts the traffic between host and device, including ``item()``::

    strict_device.COPIES.reset()
    step()
    assert strict_device.COPIES.bytes_to_host == 4
"""

import os
import random
import threading
import weakref
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import cache, partial
from itertools import compress, count
from types import SimpleNamespace
from typing import Any

import torch
from torch.utils import backend_registration

NAME = "strict"


@dataclass
class Copies:
    """The number and the total size of the copies in each direction."""

    to_device: int = 0
    to_host: int = 0
    bytes_to_device: int = 0
    bytes_to_host: int = 0

    def reset(self) -> None:
        self.to_device = self.to_host = self.bytes_to_device = self.bytes_to_host = 0

    def record(self, size: int, *, is_to_host: bool) -> None:
        if is_to_host:
            self.to_host, self.bytes_to_host = self.to_host + 1, self.bytes_to_host + size
        else:
            self.to_device, self.bytes_to_device = self.to_device + 1, self.bytes_to_device + size


@dataclass
class State:
    """The device's memory and health. Tests may set ``limit_bytes``, ``can_pin``, ``is_lost``."""

    limit_bytes: int = 2**34
    used_bytes: int = 0
    peak_bytes: int = 0
    reserved_bytes: int = 0
    peak_reserved_bytes: int = 0
    on_reserve: Callable[[int], None] = lambda _: None
    """Is called with each new value of ``reserved_bytes``."""

    can_pin: bool = True
    is_lost: bool = False
    process: int | None = None
    """The id of the first process that used the device."""


COPIES, STATE = Copies(), State()
OVERLAPPED = Copies()
"""Those of ``COPIES`` that use pinned memory and a separate stream, without blocking."""

# greedw would seed a generator in a global variable as one of the script's own.
_GENERATORS = (torch.Generator(),)
_ATEN = torch.ops.aten
_KEY = "PrivateUse1"
_CPU_KEYS = torch._C.DispatchKeySet(torch._C.DispatchKey.CPU)

_VIEWS = {
    "_reshape_alias", "as_strided", "set_", "unfold", "view", "view_as_complex", "view_as_real",
}  # fmt: skip
"""Operations whose CPU kernels change only metadata, and so accept the device's tensors."""

_WITHOUT_CPU_KERNEL = {"_copy_from", "convolution", "convolution_backward", "copy_", "embedding"}
"""Operations whose generic implementation needs a kernel from the device."""

_PRODUCTS = {_ATEN.addmm.default, _ATEN.bmm.default, _ATEN.mm.default}
"""In half precision, these accumulate in float32. The CPU's own kernels are very slow."""

_ACCEPT_CPU_INDICES = {"_index_put_impl_", "index", "index_put_"}
_ASSERT_ON_INDICES = {
    "embedding", "gather", "index", "index_select", "nll_loss2d_forward", "nll_loss_forward",
}  # fmt: skip
_AUTOCAST_TO_HALF = (
    "addmm", "baddbmm", "bmm", "conv1d", "conv2d", "conv3d", "linear", "matmul", "mm",
    "scaled_dot_product_attention",
)  # fmt: skip
_AUTOCAST_TO_FLOAT = ("cross_entropy_loss", "group_norm", "layer_norm", "mse_loss")


# -- memory ----------------------------------------------------------------------------------------


def _check_usable() -> None:
    STATE.process = STATE.process or os.getpid()
    if STATE.process != os.getpid():
        raise RuntimeError("Cannot re-initialize the strict device in forked subprocess")
    if STATE.is_lost:
        raise torch.AcceleratorError("strict error: device-side assert triggered")


def _allocate(size: int) -> None:
    if STATE.used_bytes + size > STATE.limit_bytes:
        raise torch.OutOfMemoryError(f"strict out of memory. Tried to allocate {size} bytes")
    STATE.used_bytes += size
    STATE.peak_bytes = max(STATE.peak_bytes, STATE.used_bytes)
    if STATE.used_bytes > STATE.reserved_bytes:
        _reserve_used()


def _reserve_used() -> None:
    STATE.reserved_bytes = STATE.used_bytes
    STATE.peak_reserved_bytes = max(STATE.peak_reserved_bytes, STATE.reserved_bytes)
    STATE.on_reserve(STATE.reserved_bytes)


def _release(size: int) -> None:
    STATE.used_bytes -= size


def _attach(tensor: Any, host: Any) -> Any:
    """Make a device tensor refer to a CPU tensor's memory, which then counts as the device's."""
    memory = host.untyped_storage()
    _allocate(size := memory.nbytes())
    storage = torch._C._construct_storage_from_data_pointer(memory.data_ptr(), DEVICE, size)
    storage.host, storage.release = memory, weakref.finalize(storage, _release, size)
    storage.release.atexit, storage.is_freed = False, False
    storage.last_kernel, storage.last_copy = _current_stream().advance(), None
    storage.owner, storage.recorded = _current_stream(), set()
    layout = host.storage_offset(), host.shape, host.stride()
    _ATEN.set_.source_Storage_storage_offset.redispatch(_CPU_KEYS, tensor, storage, *layout)
    return tensor


def _host_view(tensor: Any) -> Any:
    """Return a CPU tensor that shares a device tensor's memory."""
    if tensor.untyped_storage().is_freed:
        raise torch.AcceleratorError("strict error: an illegal memory access was encountered")
    view = torch.empty(0, dtype=tensor.dtype, device="cpu")
    layout = tensor.storage_offset(), tensor.shape, tensor.stride()
    return view.set_(tensor.untyped_storage().host, *layout)


# -- streams ---------------------------------------------------------------------------------------


class StreamRaceError(AssertionError):
    """On a GPU, the result would depend on timing."""


class Event:
    """A vector clock: the number of each stream's newest operation that precedes a point."""

    def __init__(self) -> None:
        self.clock: dict[Event, int] = {}

    def wait_event(self, other: "Event") -> None:
        for stream, number in other.clock.copy().items():
            self.clock[stream] = max(number, self.clock.get(stream, 0))

    def follows(self, stream: "Event", number: int) -> bool:
        return max(self.clock.get(stream, 0), _HOST.clock.get(stream, 0)) >= number

    def synchronize(self) -> None:
        _check_usable()
        _HOST.wait_event(self)
        for operation in list(_IN_FLIGHT):
            if _HOST.follows(*operation):
                _IN_FLIGHT.pop(operation)()
        if _RACES:
            raise StreamRaceError(_RACES.pop())


class Stream(Event):
    """The clock of a stream's newest operation."""

    def __init__(self, device: object = None, priority: int = 0) -> None:
        super().__init__()
        _STREAMS.append(self)

    wait_stream = Event.wait_event

    def advance(self) -> tuple["Stream", int]:
        self.clock[self] = number = next(_NUMBERS)
        return self, number

    def record_event(self) -> Event:
        event = Event()
        event.wait_event(self)
        return event


_STREAMS: list[Stream] = []
_HOST, _DEFAULT_STREAM, _THREAD, _NUMBERS = Event(), Stream(), threading.local(), count(1)
_IN_FLIGHT: dict[tuple[Stream, int], Callable[[], object]] = {}
"""The completions of the non-blocking copies that the host has not waited for."""

_RACES: list[str] = []
"""The errors that the next synchronization raises."""


def _current_stream() -> Stream:
    return getattr(_THREAD, "stream", _DEFAULT_STREAM)


def _note_kernel(storage: Any) -> None:
    stream = _current_stream()
    if storage.last_copy and not stream.follows(*storage.last_copy):
        raise StreamRaceError("a kernel does not wait for a copy of its tensor")
    storage.last_kernel = stream.advance()


def _start_copy(on_device: Any, pinned: Any, *, is_to_host: bool) -> None:
    stream, storage = _current_stream(), on_device.untyped_storage()
    if not stream.follows(*storage.last_kernel):
        raise StreamRaceError("a copy does not wait for the kernels that use its memory")
    if stream is not _DEFAULT_STREAM:
        OVERLAPPED.record(pinned.nbytes, is_to_host=is_to_host)
    storage.last_copy = operation = stream.advance()
    weakref.finalize(storage, _check_release, storage.owner, storage.recorded, *operation)
    content = pinned.view(torch.uint8)
    if is_to_host:
        _IN_FLIGHT[operation] = partial(pinned.copy_, _host_view(on_device).clone())
        content.fill_(255)
    else:
        _IN_FLIGHT[operation] = partial(_check_unchanged, content, content.clone())
        _host_view(on_device).copy_(pinned)


def _check_release(owner: Stream, recorded: set[Stream], stream: Stream, number: int) -> None:
    if stream not in recorded and not owner.follows(stream, number):
        _RACES.append("a tensor was freed during its copy")


def _check_unchanged(content: Any, sent: Any) -> None:
    if not torch.equal(content, sent):
        _RACES.append("pinned memory was changed during its copy")


def _new_empty(tensor: Any, size: Any, **options: Any) -> Any:
    is_pinned = options.pop("pin_memory", False)
    if is_pinned and not STATE.can_pin:
        raise torch.AcceleratorError("strict error: out of memory")
    given = {name: value for name, value in options.items() if value is not None}
    result = torch.empty(size, **{"dtype": tensor.dtype, "device": tensor.device} | given)
    if is_pinned:
        result.untyped_storage().is_page_locked = True
    return result


def _record_stream(tensor: Any, stream: Stream) -> None:
    tensor.untyped_storage().recorded.add(stream)


# -- kernels ---------------------------------------------------------------------------------------


def _map(convert: Callable[[Any], Any], value: Any) -> Any:
    """Convert the leaves of nested arguments. PyTorch's ``tree_map`` doubles a kernel's time."""
    kind = type(value)
    if kind is tuple or kind is list:
        return kind([_map(convert, one) for one in value])
    if kind is dict:
        return {name: _map(convert, one) for name, one in value.items()}
    return convert(value)


@cache
def _tensor_arguments(operation: Any) -> list[bool]:
    return [isinstance(one.type, torch.TensorType) for one in operation._schema.arguments]


def _run(operation: Any, *args: Any, **kwargs: Any) -> Any:
    """Run an operation's CPU kernel on the memory of the device's tensors."""
    _check_usable()
    name = operation._opname
    if name == "_local_scalar_dense":
        COPIES.record(args[0].element_size(), is_to_host=True)
        _current_stream().synchronize()
    elif name == "copy_" and args[0].device != args[1].device:
        COPIES.record(args[0].nbytes, is_to_host=args[0].is_cpu)
        on_host, on_device = args[:2] if args[0].is_cpu else args[1::-1]
        if any(args[2:]) and hasattr(on_host.untyped_storage(), "is_page_locked"):
            _start_copy(on_device, on_host, is_to_host=args[0].is_cpu)
            return args[0]
        _current_stream().synchronize()
    views: list[tuple[Any, Any, object]] = []

    def to_host(value: Any) -> Any:
        if isinstance(value, torch.device):
            return torch.device("cpu")
        if not isinstance(value, torch.Tensor):
            return value
        if value.device.type == NAME:
            view = _host_view(value)
            _note_kernel(value.untyped_storage())
            views.append((value, view, (view.data_ptr(), view.shape)))
            return view
        is_first = bool(args) and value is args[0]
        is_index = name in _ACCEPT_CPU_INDICES and not is_first and not value.is_floating_point()
        is_scalar = value.dim() == 0 and not (is_first and name.endswith("_"))
        if not (is_scalar or is_index or name == "copy_"):
            raise RuntimeError(
                "Expected all tensors to be on the same device, but found at least two devices, "
                f"{DEVICE} and {value.device}! (in {name})"
            )
        return value

    def to_device(value: Any) -> Any:
        if not isinstance(value, torch.Tensor):
            return value
        for tensor, view, _ in views:
            if view is value:
                return tensor
        return _attach(torch._C._acc.create_empty_tensor((0,), value.dtype), value)

    result = _run_on_host(operation, *_map(to_host, (args, kwargs)))
    for tensor, view, before in views:
        if (view.data_ptr(), view.shape) != before:  # the kernel resized its output
            _attach(tensor, view)
    return args[0] if name == "copy_" else _map(to_device, result)


def _run_on_host(operation: Any, args: Any, kwargs: Any) -> Any:
    is_random = torch.Tag.nondeterministic_seeded in operation.tags
    # PyTorch unwraps scalar tensors for a Python kernel, so these need the scalar overload.
    has_unwrapped = any(
        isinstance(value, int | float) for value in compress(args, _tensor_arguments(operation))
    )
    if operation is _ATEN.index_add_.default and args[0].element_size() == 2:
        total, dimension, indices, values = args
        for at in random.SystemRandom().sample(range(len(indices)), len(indices)):
            total.select(dimension, indices[at]).add_(values.select(dimension, at), **kwargs)
        return total
    if operation in _PRODUCTS and args[0].element_size() == 2:
        return operation(*(one.float() for one in args), **kwargs).to(args[0].dtype)
    if is_random:
        _swap_generators()
    try:
        return (operation.overloadpacket if has_unwrapped else operation)(*args, **kwargs)
    except (IndexError, RuntimeError) as error:
        STATE.is_lost = operation._opname in _ASSERT_ON_INDICES and "out of" in str(error)
        _check_usable()
        raise
    finally:
        if is_random:
            _swap_generators()


def _swap_generators() -> None:
    host_state = torch.get_rng_state()
    torch.set_rng_state(_GENERATORS[0].get_state())
    _GENERATORS[0].set_state(host_state)


def _run_view(operation: Any, *args: Any, **kwargs: Any) -> Any:
    return operation.redispatch(_CPU_KEYS, *args, **kwargs)


def _run_autocast(operation: Any, dtype: Any, *args: Any, **kwargs: Any) -> Any:
    def cast(value: Any) -> Any:
        is_float = isinstance(value, torch.Tensor) and value.is_floating_point()
        return value.to(dtype or torch.get_autocast_dtype(NAME)) if is_float else value

    keys = torch._C.DispatchKeySet(torch._C.DispatchKey.AutocastPrivateUse1)
    with torch._C._ExcludeDispatchKeyGuard(keys):
        return operation(*_map(cast, args), **_map(cast, kwargs))


def _register_kernels() -> list[Any]:
    """Register the kernels. They stay registered while the returned libraries are referenced."""
    aten, others = torch.library.Library("aten", "IMPL"), torch.library.Library("_", "IMPL")
    has_kernel = torch._C._dispatch_has_kernel_for_dispatch_key
    for full_name in torch._C._dispatch_get_all_op_names():
        if not full_name.startswith("aten::") or has_kernel(full_name, "CompositeImplicitAutograd"):
            continue
        name, _, overload = full_name.removeprefix("aten::").partition(".")
        if has_kernel(full_name, "CPU") or name in _WITHOUT_CPU_KERNEL:
            operation = getattr(getattr(_ATEN, name), overload or "default")
            aten.impl(operation, partial(_run_view if name in _VIEWS else _run, operation), _KEY)
    aten.impl(_ATEN.new_empty.default, _new_empty, _KEY)
    # As with CUDA, Module.to() then keeps the parameter objects, so tied weights stay tied.
    for key in (_KEY, f"Autograd{_KEY}"):
        aten.impl(_ATEN._has_compatible_shallow_copy_type.default, lambda *_: True, key)
    others.fallback(torch.library.fallthrough_kernel, f"Autocast{_KEY}")
    for name in (*_AUTOCAST_TO_HALF, *_AUTOCAST_TO_FLOAT):
        operation = getattr(_ATEN, name).default
        dtype = torch.float32 if name in _AUTOCAST_TO_FLOAT else None
        aten.impl(operation, partial(_run_autocast, operation, dtype), f"Autocast{_KEY}")
    return [aten, others]


# -- workarounds for devices that are written in Python --------------------------------------------


def _defer_hook_errors() -> None:
    """Raise a gradient hook's error after ``backward()``; on the device's thread it would abort."""
    errors: list[BaseException] = []
    register, backward = torch.Tensor.register_post_accumulate_grad_hook, torch.autograd.backward

    def run_hook(hook: Callable[[Any], None], parameter: Any) -> None:
        try:
            if not errors:
                hook(parameter)
        except BaseException as error:  # noqa: BLE001 - run_backward raises it
            errors.append(error)

    def register_hook(tensor: Any, hook: Callable[[Any], None]) -> Any:
        def deferring(parameter: Any) -> None:
            run_hook(hook, parameter)

        deferring.__module__ = getattr(hook, "func", hook).__module__  # greedw recognizes its own
        return register(tensor, deferring if tensor.device.type == NAME else hook)

    def run_backward(*args: Any, **kwargs: Any) -> None:
        try:
            backward(*args, **kwargs)
        finally:
            if errors:
                raise errors.pop()

    torch.Tensor.register_post_accumulate_grad_hook = register_hook
    torch.autograd.backward = run_backward


def _allocate_storage_clones() -> None:
    """Make ``copy.deepcopy`` work. It allocates a storage, and the device has no C++ allocator."""
    clone = torch.UntypedStorage.clone

    def clone_storage(storage: Any) -> Any:
        if storage.device.type != NAME:
            return clone(storage)
        host = torch.empty(0, dtype=torch.uint8, device="cpu").set_(clone(storage.host))
        return _attach(torch._C._acc.create_empty_tensor((0,), host.dtype), host).untyped_storage()

    torch.UntypedStorage.clone = clone_storage


def _resize_storages() -> None:
    """Let a storage free its memory with ``resize_(0)``, and allocate it again, as FSDP does."""
    resize, is_resizable = torch.UntypedStorage.resize_, torch.UntypedStorage.resizable

    def resize_storage(storage: Any, size: int) -> Any:
        if storage.device.type != NAME:
            return resize(storage, size)
        assert size in {0, storage.host.nbytes()}
        storage.release()
        storage.host.fill_(255)
        _allocate(size)
        storage.release, storage.is_freed = weakref.finalize(storage, _release, size), not size
        return storage

    torch.UntypedStorage.resize_ = resize_storage
    torch.UntypedStorage.resizable = lambda one: one.device.type == NAME or is_resizable(one)


class _DeviceModule(backend_registration._DummyBackendModule):  # type: ignore[misc]
    """The module ``torch.strict``, which corresponds to ``torch.cuda``."""

    _initialized = True
    Stream = Stream

    def set_device(self, index: int) -> None:
        if index not in {0, DEVICE}:
            raise RuntimeError("strict error: invalid device ordinal")

    def device(self, _index: object) -> Any:
        return torch.accelerator.device_index(None)

    def synchronize(self, _device: object = None) -> None:
        for stream in _STREAMS:
            stream.synchronize()

    def current_stream(self, _device: object = None) -> Any:
        return _current_stream()

    @contextmanager
    def stream(self, stream: Any) -> Iterator[None]:
        earlier, _THREAD.stream = _current_stream(), stream
        try:
            yield
        finally:
            _THREAD.stream = earlier

    def get_device_properties(self, _device: object = None) -> SimpleNamespace:
        return SimpleNamespace(name="test device", total_memory=STATE.limit_bytes)

    def mem_get_info(self, _device: object = None) -> tuple[int, int]:
        return STATE.limit_bytes - STATE.reserved_bytes, STATE.limit_bytes

    def empty_cache(self) -> None:
        _reserve_used()

    def memory_allocated(self, _device: object = None) -> int:
        return STATE.used_bytes

    def memory_reserved(self, _device: object = None) -> int:
        return STATE.reserved_bytes

    def max_memory_allocated(self, _device: object = None) -> int:
        return STATE.peak_bytes

    def max_memory_reserved(self, _device: object = None) -> int:
        return STATE.peak_reserved_bytes

    def reset_peak_memory_stats(self, _device: object = None) -> None:
        STATE.peak_bytes, STATE.peak_reserved_bytes = STATE.used_bytes, STATE.reserved_bytes

    def manual_seed_all(self, seed: int) -> None:
        _GENERATORS[0].manual_seed(seed)

    def get_rng_state(self, _device: object = None) -> Any:
        return _GENERATORS[0].get_state()

    def set_rng_state(self, state: Any, _device: object = None) -> None:
        _GENERATORS[0].set_state(state)

    def get_amp_supported_dtype(self) -> list[Any]:
        return [torch.float16, torch.bfloat16]


backend_registration._setup_privateuseone_for_python_backend(NAME, _DeviceModule())
DEVICE = torch.device(NAME, 0)
_LIBRARIES = _register_kernels()
_defer_hook_errors()
_allocate_storage_clones()
_resize_storages()
torch.Tensor.record_stream = _record_stream
