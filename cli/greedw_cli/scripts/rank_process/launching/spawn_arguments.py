"""The function and arguments of ``spawn``, and the process that calls them on a rank above 0.

On one machine, the processes share the memory of tensors, and objects such as queues. Here, only
rank 0 shares them with the parent. The run ends if another rank uses such an object or changes such
a tensor. The tensors of a model are exempt, because the ranks' collectives keep them equal.

The process is started with the rank's scratch directory and the parent's main module.
"""

# The script must be the first to import PyTorch, because it may set variables before that.
# ruff: noqa: ANN401, PLC0415

import io
import os
import pickle
import re
import sys
from collections.abc import Callable, Iterable, Sequence
from multiprocessing.spawn import prepare
from pathlib import Path
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, Final, NamedTuple, NoReturn

import xxhash

from greedw_cli.scripts.rank_process.launching.transfer import ARGUMENTS_FILE, read_request
from greedw_cli.scripts.rank_start.environment import read_settings
from greedw_cli.scripts.rank_start.orders import LaunchFiles
from greedw_daemon.ranks.connection import RankConnection
from greedw_p2p.errors import Exit

if TYPE_CHECKING:
    import torch

_SHARED_TYPES: Final = re.compile(
    r"multiprocessing\.(connection|managers|queues|shared_memory|sharedctypes|synchronize)"
)
_HINT: Final = (
    "use it only on rank 0, and collect the other ranks' values with "
    "torch.distributed.gather_object or in files"
)


class ParentObject:
    """Stands for an object of ``multiprocessing`` on another machine."""

    scratch: Path | None = None

    def __init__(self, kind: str) -> None:
        vars(self)["kind"] = kind

    def _use(self, *_: object) -> NoReturn:
        _refuse(f"it uses a {vars(self)['kind']} among the arguments of spawn")

    def __bool__(self) -> bool:
        return "Proxy" not in vars(self)["kind"] or self._use()

    def __reduce__(self) -> tuple[Any, ...]:
        return ParentObject, (vars(self)["kind"],)

    __getattr__ = __setattr__ = __getitem__ = __setitem__ = _use
    __enter__ = __exit__ = __iter__ = __len__ = _use


class PackedCall(NamedTuple):
    """A pickled call, and the parts of its arguments that only one machine can share."""

    content: io.BytesIO
    has_shared_memory: bool
    has_parent_objects: bool


def pack_call(function: Callable[..., object], arguments: Sequence[object]) -> PackedCall:
    """Pickle a call with lists of its tensors and modules."""
    import torch

    tensors = list[torch.Tensor]()
    modules = list[object]()
    parent_objects = list[object]()

    class CallPickler(pickle.Pickler):
        def reducer_override(self, obj: object) -> Any:
            kind = type(obj)
            if any(_SHARED_TYPES.fullmatch(str(base.__module__)) for base in kind.__mro__):
                parent_objects.append(obj)
                return ParentObject, (kind.__name__,)
            if type(obj) is torch.Tensor:
                tensors.append(obj)
            elif issubclass(kind, torch.nn.Module):
                modules.append(obj)
            return NotImplemented

    packed = io.BytesIO()
    pickling = SimpleNamespace(__name__="pickle", Pickler=CallPickler)
    call = function, arguments, tensors, modules
    torch.save(call, packed, pickling, pickle.DEFAULT_PROTOCOL)
    storages = _storages(one for one in tensors if one.is_cpu).values()
    return PackedCall(packed, any(one.is_shared() for one in storages), bool(parent_objects))


def call_function() -> None:
    """Prepare this process as ``multiprocessing`` does, and call the parent's function."""
    scratch = ParentObject.scratch = Path(sys.argv[1])
    main = sys.argv[2]
    files = LaunchFiles(scratch)
    request = read_request(files.current)
    preparation: dict[str, Any] = {
        "sys_path": list(map(os.fsdecode, request.search_path)),
        "sys_argv": list(map(os.fsdecode, request.words)),
        "start_method": request.start_method,
    }
    if main:
        preparation["init_main_from_path" if os.path.isabs(main) else "init_main_from_name"] = main
    prepare(preparation)
    import torch

    call = torch.load(files.current / ARGUMENTS_FILE, weights_only=False)
    function, arguments, tensors, modules = call
    storages = _storages(tensors)
    of_models = _storages(t for one in modules for t in (*one.parameters(), *one.buffers()))
    hashes = {address: _hash(storage) for address, storage in storages.items()}
    function(read_settings(scratch).rank.rank, *arguments)
    exempt = of_models if files.trained.exists() else {}
    if any(_hash(storages[one]) != hashes[one] for one in hashes if one not in exempt):
        _refuse("it has changed a tensor among the arguments of spawn")


def _storages(tensors: "Iterable[torch.Tensor]") -> "dict[int, torch.UntypedStorage]":
    import torch

    plain = (one for one in tensors if not (one.is_meta or torch.nn.parameter.is_lazy(one)))
    storages = (one.untyped_storage() for one in plain if one.layout == torch.strided)
    return {one.data_ptr(): one for one in storages}


def _hash(storage: "torch.UntypedStorage") -> int:
    import torch

    content = torch.empty(0, dtype=torch.uint8, device="cpu").set_(storage.cpu())
    return xxhash.xxh3_64_intdigest(content.numpy().data)


def _refuse(action: str) -> NoReturn:
    """End the run, because a script may ignore an exception."""
    text = f"{action}, which only rank 0 shares with the script's main process"
    if ParentObject.scratch is None:  # in a spawned worker of a loader
        raise RuntimeError(f"{text}: {_HINT}")
    RankConnection(read_settings(ParentObject.scratch).rank).refuse(text, _HINT)
    os._exit(Exit.FAILED)
