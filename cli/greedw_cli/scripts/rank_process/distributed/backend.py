"""Installs the daemon's process group in place of every backend, without a rendezvous.

PyTorch's registry cannot replace ``gloo`` or ``nccl``, so this wraps the private function that
creates all groups.
"""

# PyTorch's annotations are incomplete. Each run checks the private names.
# pyright: reportPrivateUsage=false, reportUnknownMemberType=false
# ruff: noqa: ANN401, SLF001

import inspect
import os
from collections.abc import Callable, Sequence
from datetime import timedelta
from functools import wraps
from typing import Any, Final, NoReturn

import torch
import torch.cuda.nccl
from torch.distributed import Store, TCPStore  # type: ignore[attr-defined]  # not in __all__

from greedw_cli.scripts.rank_process.distributed.channel import (
    DEFAULT_TIMEOUT_S,
    CollectiveWork,
    SumChannel,
    UnsupportedCallError,
)
from greedw_cli.scripts.rank_process.distributed.collectives import Collective
from greedw_cli.scripts.rank_process.distributed.group import DaemonGroup
from greedw_cli.scripts.rank_process.distributed.guards import TrainingGuard
from greedw_cli.scripts.rank_process.distributed.set_up import SET_UP_TIMEOUT_S, RankSetUp
from greedw_cli.scripts.rank_process.distributed.usage import UsageMeter
from greedw_p2p.compute import patches
from greedw_p2p.compute.import_hooks import after_import

_NAME: Final = "greedw"
_C10D: Final = torch.distributed.distributed_c10d

_Function = Callable[..., Any]


def replace_backends(channel: SumChannel, guard: TrainingGuard) -> None:
    """Make all process groups of this process use the channel."""
    backend = _Backend(channel, guard)
    _C10D.Backend.register_backend(_NAME, backend.construct, devices=["cpu"])
    # PyTorch's flight recorder needs a native backend, and passes over the backends in this set.
    getattr(_C10D, "_FR_SELF_RECORDING_BACKENDS", set[str]()).add(_NAME)
    wrapped = [
        _wrap("init_process_group", backend.initialize),
        _wrap("_new_process_group_helper", backend.create_group),
        _wrap("destroy_process_group", backend.destroy),
    ]
    if not hasattr(_C10D, "set_timeout"):  # that function of PyTorch 2.14 calls the group
        wrapped.append(_wrap("_set_pg_timeout", _set_timeout))
    patches.rebind_imports(*wrapped)
    after_import("torch._dynamo", _exclude_from_compilation)  # importing it here would take seconds
    _refuse_rendezvous()
    if not _C10D.is_nccl_available():  # PyTorch logs the version with each error of such a group
        patches.replace(torch.cuda.nccl, "version", lambda: (0, 0, 0))


def _wrap(
    name: str, wrapper: Callable[[_Function, dict[str, Any]], object]
) -> patches.AttributePatch:
    """Route a function's calls to a wrapper, which gets the function and its arguments by name."""
    original = getattr(_C10D, name)

    @wraps(original)
    def call(*args: object, **kwargs: object) -> object:
        arguments = inspect.signature(original).bind(*args, **kwargs).arguments
        if arguments.get("backend") == "fake":  # for tracing; it does not communicate
            return original(**arguments)
        return wrapper(original, arguments)

    return patches.replace(_C10D, name, call)


def _set_timeout(original: _Function, arguments: dict[str, Any]) -> None:
    """PyTorch would look for the group's gloo or NCCL object."""
    if isinstance(group := arguments.get("group") or _C10D.group.WORLD, DaemonGroup):
        group.set_timeout(arguments["timeout"])
    else:
        original(**arguments)


def _exclude_from_compilation(_compiler: object) -> None:
    """Keep ``torch.compile`` from tracing the methods that stand in for C++ code.

    It compiles every Python function that runs below a compiled call, also if C++ calls it, as
    DDP's forward pass does with collectives and their handles.
    """
    for owner in DaemonGroup, CollectiveWork, UsageMeter:
        for name, method in tuple(vars(owner).items()):
            if inspect.isfunction(method):
                patches.replace(owner, name, torch.compiler.disable(method))


class _Backend:
    def __init__(self, channel: SumChannel, guard: TrainingGuard) -> None:
        self._channel, self._guard, self._store = channel, guard, _LocalStore()
        self._set_up = RankSetUp(channel)
        self._requested: tuple[Sequence[int], str] = (), ""
        self._groups: list[DaemonGroup] = []
        """A model's C++ code may outlive PyTorch's references to the Python object."""

    def initialize(self, original: _Function, arguments: dict[str, Any]) -> None:
        self._guard.before_group()
        settings = self._channel.settings
        place = {"world_size": settings.world_size, "rank": settings.rank}
        for name, actual in place.items():
            if (asked := arguments.get(name)) in {-1, None}:
                asked = os.environ.get(name.upper(), actual)
            if str(asked) != str(actual):
                self._channel.refuse(
                    f"the script calls init_process_group with {name}={asked}, but runs as rank "
                    f"{settings.rank} of {settings.world_size}",
                    "set the script's number of processes and --ranks to the same number. It must "
                    "read RANK and WORLD_SIZE, or start its processes with torchrun or "
                    "torch.multiprocessing.spawn",
                )
        if (device := arguments.pop("device_id", None)) is not None and not arguments.get(
            "backend"
        ):
            defaults = _C10D.Backend.default_device_backend_map
            arguments["backend"] = defaults.get(getattr(device, "type", "cuda"))
        original(**arguments | place | {"init_method": None, "store": self._store})
        self._guard.note_group()
        self._set_up.begin()
        # Scripts rely on the rendezvous as a barrier.
        timeout_s = (arguments.get("timeout") or timedelta()).total_seconds()
        start = Collective(self._channel, "init_process_group", max(timeout_s, SET_UP_TIMEOUT_S))
        barrier = self._channel.submit(start.barrier)
        self._set_up.watch(barrier, DEFAULT_TIMEOUT_S)
        barrier.wait()
        # A command such as trl gets here by parsing its arguments, and then trains in a child.
        self._channel.disconnect()

    def create_group(self, original: _Function, arguments: dict[str, Any]) -> object:
        ranks = arguments["global_ranks_in_group"] or range(self._channel.settings.world_size)
        self._requested = ranks, (backend := arguments["backend"])
        replaced = {"backend": _NAME, "device_id": None, "store": self._store}
        group, store = original(**arguments | replaced)
        if isinstance(group, DaemonGroup):
            _C10D._world.pg_map[group] = backend, store
            config = backend if ":" in backend else f"cpu:{backend},cuda:{backend}"
            _C10D._world.pg_backend_config[group] = config
        return group, store

    def construct(self, _store: object, _rank: int, _size: int, timeout: timedelta) -> DaemonGroup:
        self._groups.append(
            DaemonGroup(self._channel, self._guard, self._set_up, *self._requested, timeout)
        )
        return self._groups[-1]

    def destroy(self, original: _Function, arguments: dict[str, Any]) -> None:
        original(**arguments)
        if not _C10D.is_initialized():
            self._channel.disconnect()
            self._store.values.clear()


class _LocalStore(Store):
    """A store for one rank's own keys. Any use that depends on another rank is an error."""

    def __init__(self) -> None:
        Store.__init__(self)
        self.values: Final[dict[str, bytes]] = {}

    def set(self, key: str, value: bytes | str) -> None:
        self.values[key] = value.encode() if isinstance(value, str) else value

    def get(self, key: str) -> bytes:
        if key not in self.values:
            raise UnsupportedCallError(f"reading another rank's key from the store ({key!r})")
        return self.values[key]

    def wait(self, keys: Sequence[str], timeout: object = None) -> None:
        del timeout
        for key in keys:
            self.get(key)

    def check(self, keys: Sequence[str]) -> bool:
        self.wait(keys)  # a script would otherwise poll forever
        return True

    def add(self, key: str, *_: object, **__: object) -> NoReturn:
        raise UnsupportedCallError(f"shared counters and locks in the store ({key!r})")

    def delete_key(self, key: str) -> bool:
        return self.values.pop(key, None) is not None

    def num_keys(self) -> int:
        return len(self.values)

    def clone(self) -> "_LocalStore":
        return self

    compare_set, deleteKey, getNumKeys = add, delete_key, num_keys  # noqa: N815


def _refuse_rendezvous() -> None:
    """Refuse a script's own store on ``MASTER_PORT``, which other machines could not reach."""
    construct = TCPStore.__init__

    def construct_other(
        self: TCPStore, host_name: str, port: int, *args: Any, **kwargs: Any
    ) -> None:
        if str(port) == os.environ.get("MASTER_PORT"):
            raise UnsupportedCallError("a TCPStore among the ranks, or torch.distributed.rpc")
        construct(self, host_name, port, *args, **kwargs)

    patches.replace(TCPStore, "__init__", construct_other)
