"""The process group. It checks and labels each collective, and queues it on the channel.

The methods' names and arguments are PyTorch's, and some names differ between its releases.
"""

# PyTorch's annotations are incomplete.
# pyright: reportUnknownArgumentType=false, reportUnknownMemberType=false
# ruff: noqa: ANN401, D102, N802
# PyTorch's stubs declare convenience overloads of each collective that its own code does not call.
# mypy: disable-error-code="override, assignment"
# pyright: reportIncompatibleMethodOverride=false, reportAssignmentType=false

from collections.abc import Callable, Sequence
from datetime import timedelta
from typing import Any, NoReturn, cast

import torch
from torch import Tensor

from greedw_cli.scripts.rank_process.distributed.channel import (
    CollectiveWork,
    SumChannel,
    UnsupportedCallError,
)
from greedw_cli.scripts.rank_process.distributed.collectives import (
    REDUCTIONS,
    Collective,
    is_one_sum,
)
from greedw_cli.scripts.rank_process.distributed.guards import TrainingGuard
from greedw_cli.scripts.rank_process.distributed.set_up import SET_UP_TIMEOUT_S, RankSetUp

_Tensors = Sequence[Tensor]
_Lists = Sequence[_Tensors]


def _unsupported(feature: str) -> Callable[..., NoReturn]:
    def refuse(*_: object, **__: object) -> NoReturn:
        raise UnsupportedCallError(feature)

    return refuse


class DaemonGroup(torch.distributed.ProcessGroup):
    """A group that reports the backend which the script has asked for."""

    def __init__(
        self,
        channel: SumChannel,
        guard: TrainingGuard,
        set_up: RankSetUp,
        ranks: Sequence[int],
        backend: str,
        timeout: timedelta,
    ) -> None:
        rank = ranks.index(channel.settings.rank)
        torch.distributed.ProcessGroup.__init__(self, rank, len(ranks))
        self._channel, self._guard, self._ranks, self._rank = channel, guard, ranks, rank
        self._backend, self._timeout = backend, timeout
        self._set_up = set_up
        self._name = self._description = ""

    def getBackendName(self) -> str:
        return "greedw"  # for a known name, C++ code looks for the backend's own object

    def _get_backend_name(self) -> str:
        return self._backend

    def getGroupName(self) -> str:
        return self._name

    def setGroupName(self, name: str) -> None:
        self._name = name

    def getGroupDesc(self) -> str:
        return self._description

    def setGroupDesc(self, description: str) -> None:
        self._description = description

    def _has_hooks(self) -> bool:
        return False  # PyTorch 2.6 asks this before it destroys an NCCL group

    def set_timeout(self, timeout: timedelta) -> None:
        self._timeout = timeout

    @property
    def timeout_s(self) -> float:
        return self._timeout.total_seconds()

    @property
    def _device_types(self) -> list[torch.device]:
        gpus = [torch.device("cuda")] if torch.cuda.is_available() else []
        return gpus if gpus and self._backend == "nccl" else [torch.device("cpu"), *gpus]

    def barrier(self, opts: Any = None, timeout: timedelta | None = None) -> CollectiveWork:
        return self._start("barrier", Collective.barrier, [], [], timeout or opts)

    def monitored_barrier(self, timeout: timedelta | None = None, *_: object, **__: object) -> None:
        self.barrier(timeout).wait()

    def allreduce(
        self, tensors: Tensor | _Tensors, opts: Any = None, op: Any = None
    ) -> CollectiveWork:
        tensors = [tensors] if isinstance(tensors, Tensor) else tensors
        name, factor = _reduction(opts if op is None else op, tensors)
        if name not in {"sum", "avg"} and any(one.is_sparse for one in tensors):
            raise UnsupportedCallError(f"all_reduce({name}) of sparse tensors")
        aliases = [one if one.is_sparse else _aliases([one])[0] for one in tensors]
        checks = [self._guard.gradient_check(one, name) for one in aliases if len(self._ranks) > 1]

        def run(collective: Collective) -> None:
            for one in aliases:
                collective.all_reduce(one if factor is None else one.mul_(factor), name)
            for check in checks:
                check()

        def begin(collective: Collective) -> Callable[[], None]:
            finish = collective.begin_all_reduce(aliases[0], name)

            def finish_and_check() -> None:
                finish()
                for check in checks:
                    check()

            return finish_and_check

        is_split = len(aliases) == 1 and factor is None and is_one_sum(aliases[0], name)
        label, function = f"all_reduce({name})", begin if is_split else run
        return self._start(label, function, tensors, tensors, opts, is_split=is_split)

    def reduce(self, tensors: _Tensors, opts: Any) -> CollectiveWork:
        (op, factor), (source,) = _reduction(opts, tensors), _aliases(tensors)
        targets = [source] if self._rank == (root := self._root(opts)) else []

        def run(collective: Collective) -> None:
            collective.reduce(source if factor is None else source * factor, targets, op)

        return self._start(f"reduce({op}, dst={root})", run, tensors, tensors, opts)

    def broadcast(
        self, tensors: Tensor | _Tensors, opts: Any = None, root: int = 0
    ) -> CollectiveWork:
        tensors = [tensors] if isinstance(tensors, Tensor) else tensors
        (alias,), root = _aliases(tensors), self._root(root if opts is None else opts)
        name = f"broadcast(src={root})"
        return self._start(name, lambda one: one.broadcast(alias, root), tensors, tensors, opts)

    def scatter(self, outputs: _Tensors, inputs: _Lists, opts: Any) -> CollectiveWork:
        (target,), root = _aliases(outputs), self._root(opts)
        sources = _aliases(inputs[0]) if self._rank == root else []
        if self._rank == root:
            self._check_parts("scatter", sources, target)
        name = f"scatter(src={root})"
        return self._start(
            name, lambda one: one.scatter(sources, target, root), outputs, outputs, opts
        )

    def gather(self, outputs: _Lists, inputs: _Tensors, opts: Any) -> CollectiveWork:
        if is_root := self._rank == (root := self._root(opts)):
            self._check_parts("gather", outputs[0], inputs[0])
        return self._gather(f"gather(dst={root})", outputs if is_root else [[]], inputs, opts)

    def gather_single(self, output: Tensor, own: Tensor, opts: Any) -> CollectiveWork:
        if is_root := self._rank == (root := self._root(opts)):
            self._check_wholes("gather", [output], [own])
        return self._gather(f"gather(dst={root})", [[output] if is_root else []], [own], opts)

    def allgather(self, outputs: Any, inputs: Any, opts: Any = None) -> CollectiveWork:
        if torch.is_tensor(inputs):
            outputs, inputs = [outputs], [inputs]
        for parts, own in zip(outputs, inputs, strict=True):
            self._check_parts("all_gather", parts, own, may_differ=True)
        return self._gather("all_gather", outputs, inputs, opts)

    def allgather_coalesced(
        self, outputs: _Lists, inputs: _Tensors, opts: Any = None
    ) -> CollectiveWork:
        return self.allgather(list(zip(*outputs, strict=True)), inputs, opts)

    def all_gather_single(self, output: Tensor, own: Tensor, opts: Any = None) -> CollectiveWork:
        return self.all_gather_single_coalesced([output], [own], opts)

    def all_gather_single_coalesced(
        self, outputs: _Tensors, inputs: _Tensors, opts: Any = None
    ) -> CollectiveWork:
        self._check_wholes("all_gather", outputs, inputs)
        return self._gather("all_gather", [[one] for one in outputs], inputs, opts)

    def reduce_scatter(self, outputs: _Tensors, inputs: _Lists, opts: Any = None) -> CollectiveWork:
        for parts, own in zip(inputs, outputs, strict=True):
            self._check_parts("reduce_scatter", parts, own, may_differ=True)
        wholes = [torch.cat([one.reshape(-1) for one in _aliases(parts)]) for parts in inputs]
        offsets = [sum(one.numel() for one in parts[: self._rank]) for parts in inputs]
        return self._reduce_scatter(outputs, wholes, offsets, opts)

    def reduce_scatter_single(self, own: Tensor, whole: Tensor, opts: Any = None) -> CollectiveWork:
        return self.reduce_scatter_single_coalesced([own], [whole], opts)

    def reduce_scatter_single_coalesced(
        self, outputs: _Tensors, inputs: _Tensors, opts: Any = None
    ) -> CollectiveWork:
        self._check_wholes("reduce_scatter", inputs, outputs)
        offsets = [self._rank * one.numel() for one in outputs]
        return self._reduce_scatter(outputs, inputs, offsets, opts)

    def alltoall(self, outputs: _Tensors, inputs: _Tensors, opts: Any = None) -> CollectiveWork:
        if not len(outputs) == len(inputs) == len(self._ranks):
            raise ValueError(
                f"all_to_all needs two lists of {len(self._ranks)} tensors, but got "
                f"{len(outputs)} outputs and {len(inputs)} inputs"
            )
        return self._all_to_all(outputs, _aliases(outputs), _aliases(inputs), opts)

    def all_to_all_single(
        self,
        output: Tensor,
        whole: Tensor,
        output_sizes: Sequence[int],
        input_sizes: Sequence[int],
        opts: Any = None,
    ) -> CollectiveWork:
        targets, sources = self._split(output, output_sizes), self._split(whole, input_sizes)
        return self._all_to_all([output], targets, sources, opts)

    name = _get_backend_name
    alltoall_base = all_to_all_single
    allreduce_coalesced = allreduce
    _allgather_base = all_gather_single
    allgather_into_tensor_coalesced = all_gather_single_coalesced
    _reduce_scatter_base = reduce_scatter_single
    reduce_scatter_tensor_coalesced = reduce_scatter_single_coalesced

    send = _unsupported("send and isend")
    recv = recv_anysource = _unsupported("recv and irecv")
    _start_coalescing = _unsupported("batch_isend_irecv and other batches for one device")

    def _gather(self, name: str, outputs: _Lists, inputs: _Tensors, opts: Any) -> CollectiveWork:
        pairs = list(zip(_aliases(inputs), map(_aliases, outputs), strict=True))

        def run(collective: Collective) -> None:
            for source, targets in pairs:
                collective.gather(source, targets)

        written = [one for parts in outputs for one in parts]
        is_uneven = any(one.numel() != parts[0].numel() for parts in outputs for one in parts)
        return self._start(name, run, written, written if is_uneven else inputs, opts)

    def _reduce_scatter(
        self, outputs: _Tensors, inputs: _Tensors, offsets: Sequence[int], opts: Any
    ) -> CollectiveWork:
        op, factor = _reduction(opts, inputs)
        parts = list(zip(_aliases(inputs), _aliases(outputs), offsets, strict=True))

        def run(collective: Collective) -> None:
            for whole, own, offset in parts:
                collective.reduce(whole if factor is None else whole * factor, [own], op, offset)

        return self._start(f"reduce_scatter({op})", run, outputs, inputs, opts)

    def _all_to_all(
        self, outputs: _Tensors, targets: _Tensors, sources: _Tensors, opts: Any
    ) -> CollectiveWork:
        if len({one.dtype for one in (*targets, *sources)}) > 1:
            raise ValueError(
                f"all_to_all needs tensors of one dtype, but got inputs of {_describe(sources)}, "
                f"and outputs of {_describe(targets)}"
            )

        def run(collective: Collective) -> None:
            collective.all_to_all(sources, targets)

        content = f"{sources[0].dtype} values".removeprefix("torch.")
        return self._start("all_to_all", run, outputs, sources, opts, content=content)

    def _split(self, whole: Tensor, sizes: Sequence[int]) -> _Tensors:
        """Divide a tensor's rows among the ranks, equally if there are no sizes."""
        count, rows = len(self._ranks), len(whole)
        parts = list(sizes) or [rows // count] * count
        if len(parts) != count or sum(parts) != rows or min(parts) < 0:
            raise ValueError(
                f"all_to_all_single cannot divide {rows:,} rows among {count} ranks "
                + (f"with the split sizes {parts}" if sizes else "equally. Give the split sizes")
            )
        return list(_aliases([whole])[0].split(parts))

    def _start(
        self,
        name: str,
        run: Callable[[Collective], object],
        outputs: _Tensors,
        inputs: _Tensors,
        opts: Any,
        *,
        content: str = "",
        is_split: bool = False,
    ) -> CollectiveWork:
        """Queue a collective. Ranks must agree on ``content``, by default the inputs' sizes."""
        if len(self._ranks) not in {1, self._channel.settings.world_size}:
            raise UnsupportedCallError(f"{name} in a group of only the ranks {list(self._ranks)}")
        if any(one.is_meta for one in inputs):
            return self._channel.submit(lambda: None)
        label = self._guard.label_prefix() + name
        if len(self._ranks) > 1:
            self._guard.observe(name.partition("(")[0], outputs, inputs)
        if self._description != "default_pg":
            label += f" in group {self._name}"
        if inputs:
            label += f" of {content or _describe(inputs)}"
        own_timeout = opts if isinstance(opts, timedelta) else getattr(opts, "timeout", timedelta())
        has_own_timeout = own_timeout > timedelta()  # an unset one is negative
        timeout_s = own_timeout.total_seconds() if has_own_timeout else self.timeout_s
        is_extended = self._set_up.is_running and not has_own_timeout
        limit_s = max(timeout_s, SET_UP_TIMEOUT_S) if is_extended else timeout_s
        collective = Collective(self._channel, label, limit_s, self._ranks)
        work = self._channel.submit(lambda: run(collective), outputs, inputs, is_split=is_split)
        if is_extended:
            self._set_up.watch(work, timeout_s)
        return work

    def _root(self, opts: Any) -> int:
        if not 0 <= (root := int(getattr(opts, "rootRank", opts))) < len(self._ranks):
            raise ValueError(f"a group of {len(self._ranks)} ranks has no rank {root}")
        return root

    def _check_parts(
        self, name: str, parts: _Tensors, own: Tensor, *, may_differ: bool = False
    ) -> None:
        sized = parts[self._rank : self._rank + 1] if may_differ else parts
        if (
            len(parts) != len(self._ranks)
            or any(one.dtype != own.dtype for one in parts)
            or any(one.numel() != own.numel() for one in sized)
        ):
            raise ValueError(
                f"{name} needs a list of {len(self._ranks)} tensors of {_describe([own])}, but got "
                f"{len(parts)}, of {_describe(parts)}"
            )

    def _check_wholes(self, name: str, wholes: _Tensors, parts: _Tensors) -> None:
        for whole, part in zip(wholes, parts, strict=True):
            if (whole.dtype, whole.numel()) != (part.dtype, len(self._ranks) * part.numel()):
                raise ValueError(
                    f"{name} needs a tensor of {len(self._ranks)} times {_describe([part])}, but "
                    f"got {_describe([whole])}"
                )


def _aliases(tensors: _Tensors) -> list[Tensor]:
    """Return tensors with the same memory. As with gloo, autograd does not notice their changes."""
    for tensor in tensors:
        if tensor.layout != torch.strided:
            raise UnsupportedCallError(f"this collective for the layout {tensor.layout}")
    return [one.data for one in tensors]


def _reduction(opts: Any, tensors: _Tensors) -> tuple[str, Any]:
    """Return the name of a reduction, and the factor for its inputs or None."""
    op: Any = getattr(opts, "reduceOp", opts)
    name = "sum" if op is None else getattr(op, "op", op).name.lower()
    if name == "premul_sum":
        state: Any = torch.distributed.ReduceOp.__getstate__(cast("torch.distributed.ReduceOp", op))
        return "sum", state[1]
    if name not in REDUCTIONS:
        raise UnsupportedCallError(f"the reduction {name}")
    if name in {"band", "bor", "bxor"} and any(one.is_floating_point() for one in tensors):
        raise ValueError(f"the reduction {name} needs integers, but got {_describe(tensors)}")
    return name, None


def _describe(tensors: _Tensors) -> str:
    sizes = (f"{one.numel():,} {'sparse ' * one.is_sparse}{one.dtype}" for one in tensors)
    noun = "value" if len(tensors) == 1 and tensors[0].numel() == 1 else "values"
    return f"{' and '.join(sizes).replace('torch.', '')} {noun}"
