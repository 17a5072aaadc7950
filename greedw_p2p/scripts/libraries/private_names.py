"""The supported releases of PyTorch and its frameworks, and the private names that greedw uses.

A library may change such a name in any release. Where greedw assigns it, or reads it with a
default, nothing would fail, and the result could be wrong. ``library_checks.py`` therefore checks
this table in each run, and a test compares it with greedw's source.

Nothing here imports a library.
"""

# ruff: noqa: ANN401

from collections.abc import Callable, Iterator
from enum import Enum, Flag, auto
from functools import partial
from typing import Any, Final, NamedTuple


class RunKind(Flag):
    """How a script trains: in the default mode with one of four training calls, or as ranks."""

    PLAIN_LOOP = auto()
    TRAINER = auto()
    LIGHTNING = auto()
    PYTORCH_LIGHTNING = auto()
    RANKS = auto()
    FASTEST_RANKS = auto()
    """Ranks with ``--fastest`` have both flags."""

    SCRIPTS = PLAIN_LOOP | TRAINER | LIGHTNING | PYTORCH_LIGHTNING


class Library(NamedTuple):
    """A top-level package and its releases."""

    title: str
    distribution: str
    tested: str
    """The release that CI installs, and that errors recommend."""

    oldest: str = ""
    """The release that ``make oldest`` tests. All patch releases of its series are supported."""

    required_by: RunKind | None = None
    """The runs that refuse an older release. Others may use one, for example only for a model."""


_SCRIPTS: Final = RunKind.SCRIPTS
_RANKS: Final = RunKind.RANKS
_FASTEST: Final = RunKind.FASTEST_RANKS
_TRAINER: Final = RunKind.TRAINER
_BOTH: Final = RunKind.SCRIPTS | RunKind.RANKS
_FIT: Final = RunKind.LIGHTNING | RunKind.PYTORCH_LIGHTNING
_lightning: Final = partial(Library, "Lightning", tested="2.6.6", oldest="2.4.0")

LIBRARIES: Final = {
    "torch": Library("PyTorch", "torch", "2.16.0", oldest="2.6.0", required_by=_BOTH),
    "transformers": Library(
        "transformers", "transformers", "5.27.1", oldest="4.57.1", required_by=_TRAINER
    ),
    "lightning": _lightning("lightning", required_by=RunKind.LIGHTNING),
    "pytorch_lightning": _lightning("pytorch-lightning", required_by=RunKind.PYTORCH_LIGHTNING),
    "lightning_fabric": _lightning("pytorch-lightning"),
    "accelerate": Library("Accelerate", "accelerate", "1.16.0"),
    "torchmetrics": Library("torchmetrics", "torchmetrics", "1.9.0"),
    "trl": Library("TRL", "trl", "1.21.1"),
    "peft": Library("PEFT", "peft", "0.22.0"),
}
"""The libraries by package name."""

TESTED_RELEASES: Final = {one.distribution: one.tested for one in LIBRARIES.values()}
"""The releases that CI must install, by distribution."""


class OwnerKind(Enum):
    """What holds a name, which determines how the name is checked."""

    PACKAGE = auto()
    """The name is a submodule, which is located without an import."""

    MODULE = auto()
    CLASS = auto()
    INSTANCE = auto()


class NameOwner(NamedTuple):
    """A package, a module, a class, or the instances of a class."""

    kind: OwnerKind
    module: str
    """For instances only the top-level package, because a class may move within it."""

    class_name: str = ""
    """For a class, its path from the module."""

    create: Callable[[Any], object] | None = None
    """Returns a cheap instance, given the package, and draws no random numbers. Without it, the
    script's own objects are checked."""

    has_names: Callable[[Any], bool] = lambda _: True
    """Returns whether one of the script's objects is expected to have the names."""


class PrivateName(NamedTuple):
    """One row of the table."""

    package: str
    owner: NameOwner
    path: str
    """The name. It may continue with ``.attribute`` and ``[key]``."""

    needed_by: RunKind
    since: str = ""
    before: str = ""
    """If only some releases have the name: the oldest that is known to, and the first without."""

    parameters: tuple[str, ...] = ()
    """The parameters of a function that greedw passes or reads by name."""


_package: Final = partial(NameOwner, OwnerKind.PACKAGE)
_module: Final = partial(NameOwner, OwnerKind.MODULE)
_class: Final = partial(NameOwner, OwnerKind.CLASS)


def _instance(
    package: str,
    class_name: str,
    create: Callable[[Any], object] | None = None,
    has_names: Callable[[Any], bool] = lambda _: True,
) -> NameOwner:
    return NameOwner(OwnerKind.INSTANCE, package, class_name, create, has_names)


def _rows(
    owner: NameOwner, needed_by: RunKind, *paths: str, package: str = "", **more: Any
) -> Iterator[PrivateName]:
    """Yield a row per path. ``package`` is the library that sets the names, if not the owner's."""
    package = package or owner.module.partition(".")[0]
    return (PrivateName(package, owner, path, needed_by, **more) for path in paths)


def _loader_iterator(torch: Any) -> object:
    with torch.device("cpu"):  # the script may have set another default
        loader = torch.utils.data.DataLoader([0], generator=torch.Generator())
        return torch.utils.data.dataloader._SingleProcessDataLoaderIter(loader)  # noqa: SLF001


def _autograd_node(class_name: str, compute: Callable[[Any, Any], Any]) -> NameOwner:
    """Return the owner for the graph node of a function, which takes PyTorch and a tensor."""

    def create(torch: Any) -> object:
        tensor = torch.ones(1, dtype=torch.float32, device="cpu", requires_grad=True)
        with torch.enable_grad():
            return compute(torch, tensor).grad_fn

    return _instance("torch", class_name, create)


def _nll_loss(dimensions: int, torch: Any, score: Any) -> Any:
    labels = torch.zeros([1] * (dimensions - 1), dtype=torch.int64, device="cpu")
    return torch.nn.functional.nll_loss(score.view([1] * dimensions), labels)


def _has_autocast_forward(trainer: Any) -> bool:
    return bool(trainer.accelerator.native_amp) and "forward" in vars(trainer.model)


# fmt: off
def _autograd_rows() -> Iterator[PrivateName]:
    yield from _rows(_module("torch"), _SCRIPTS, "_C.DisableTorchFunction")
    yield from _rows(_module("torch"), _SCRIPTS, "_C.DisableTorchFunctionSubclass")
    yield from _rows(
        _module("torch"), _SCRIPTS,
        "_C._dispatch_has_kernel_for_dispatch_key", "_C._has_storage",
        "ops.aten.abs.default._op_dk", "ops.aten.abs.default._schema",
        "utils._python_dispatch._disable_current_modes",
    )
    yield from _rows(_module("torch"), _SCRIPTS, "_C._dynamo.guards.dict_version")
    yield from _rows(
        _module("torch"), _SCRIPTS, "overrides._get_current_function_mode_stack",
        "utils._python_dispatch._get_current_dispatch_mode_stack",
    )
    yield from _rows(_module("torch"), _RANKS, "_C._current_graph_task_id")
    yield from _rows(_module("torch"), _RANKS, "_C.Future.then", "_C.Future.add_done_callback")
    yield from _rows(_module("torch"), _BOTH, "autograd._engine_run_backward")
    yield from _rows(_class("torch", "Tensor"), _SCRIPTS, "_base", "_version")
    yield from _rows(
        _class("torch", "Tensor"), _SCRIPTS,
        "_backward_hooks", "_grad", "_post_accumulate_grad_hooks",
    )
    yield from _rows(_class("torch", "UntypedStorage"), _SCRIPTS, "_cdata")
    variable = _class("torch", "autograd.Variable")
    yield from _rows(variable, _BOTH, "_execution_engine.queue_callback")
    yield from _rows(variable, _SCRIPTS, "_execution_engine.run_backward")
    for class_name, dimensions in ("NllLossBackward0", 2), ("NllLoss2DBackward0", 4):
        yield from _rows(
            _autograd_node(class_name, partial(_nll_loss, dimensions)), _SCRIPTS,
            "_saved_ignore_index", "_saved_reduction", "_saved_target", "_saved_total_weight",
            "_saved_weight",
        )
    division = _autograd_node("DivBackward0", lambda _, tensor: tensor / tensor)
    mean = _autograd_node("MeanBackward0", lambda _, tensor: tensor.mean())
    total = _autograd_node("SumBackward0", lambda _, tensor: tensor.sum())
    yield from _rows(division, _SCRIPTS, "_saved_other")
    yield from _rows(mean, _SCRIPTS, "_saved_self_sym_sizes")
    yield from _rows(total, _SCRIPTS, "_saved_self_sym_sizes")


def _model_rows() -> Iterator[PrivateName]:
    yield from _rows(_class("torch", "nn.Module"), _SCRIPTS, "_compiled_call_impl")
    yield from _rows(_module("torch._dynamo.eval_frame"), _SCRIPTS, "_TorchDynamoContext")
    scheduler = _class("torch", "optim.lr_scheduler.StepLR")
    yield from _rows(scheduler, _SCRIPTS, "_get_closed_form_lr")
    module = _instance("torch", "Module", lambda torch: torch.nn.Module())
    yield from _rows(module, _SCRIPTS, "_buffers")
    yield from _rows(
        module, _SCRIPTS,
        "_backward_hooks", "_backward_pre_hooks", "_forward_hooks", "_forward_pre_hooks",
        "_modules", "_non_persistent_buffers_set", "_parameters",
    )
    yield from _rows(_class("torch", "nn.Module"), _SCRIPTS, "_apply")
    yield from _rows(
        _module("torch"), _SCRIPTS,
        "nn.modules.batchnorm._BatchNorm", "nn.modules.batchnorm._NormBase",
    )
    yield from _rows(_class("torch", "optim.Optimizer"), _SCRIPTS, "profile_hook_step")
    yield from _rows(
        _instance("torch", "Optimizer"), _SCRIPTS,
        "_optimizer_step_post_hooks", "_optimizer_step_pre_hooks",
    )
    yield from _rows(_class("torch", "amp.GradScaler"), _RANKS, "_lazy_init_scale_growth_tracker")
    yield from _rows(_module("torch"), _BOTH, "serialization._open_zipfile_writer")


def _loader_rows() -> Iterator[PrivateName]:
    torch = _module("torch")
    yield from _rows(_class("torch", "utils.data.DataLoader"), _SCRIPTS, "_get_iterator")
    loader = _instance("torch", "DataLoader", lambda torch: torch.utils.data.DataLoader([0]))
    yield from _rows(loader, _FIT, "_iterator")
    yield from _rows(torch, _SCRIPTS, "utils.data._utils.worker._worker_info")
    yield from _rows(
        torch, _SCRIPTS,
        "utils.data._utils.worker.WorkerInfo", "utils.data.dataloader._SingleProcessDataLoaderIter",
    )
    base = _class("torch", "utils.data.dataloader._BaseDataLoaderIter")
    yield from _rows(base, _SCRIPTS, "_next_data", "_next_index", "_reset")
    yield from _rows(torch, _SCRIPTS, "utils.data.dataloader._BaseDataLoaderIter")
    iterator = _instance("torch", "_SingleProcessDataLoaderIter", _loader_iterator)
    yield from _rows(iterator, _SCRIPTS, "_index_sampler")
    yield from _rows(iterator, _SCRIPTS, "_base_seed", "_sampler_iter")
    yield from _rows(
        iterator, _SCRIPTS,
        "_dataset_fetcher.collate_fn", "_dataset_fetcher.dataset", "_dataset_fetcher.fetch",
    )
    parallel = "_MultiProcessingDataLoaderIter"
    yield from _rows(torch, _SCRIPTS, f"utils.data.dataloader.{parallel}")
    yield from _rows(
        _instance("torch", parallel), _SCRIPTS,
        "_data_queue", "_dataset", "_tasks_outstanding", "_workers",
    )


def _compiler_rows() -> Iterator[PrivateName]:
    yield from _rows(
        _package("torch"), _SCRIPTS,
        "_dynamo.backends.cudagraphs", "_dynamo.eval_frame", "_functorch", "_inductor.config",
        "_dynamo.callback", "_dynamo.config", "_dynamo.utils", "_subclasses",
    )
    yield from _rows(_module("torch._dynamo.utils"), _SCRIPTS, "counters")
    limits = "cache_size_limit", "accumulated_cache_size_limit"
    yield from _rows(_module("torch._dynamo.config"), _SCRIPTS, "patch", *limits)
    callbacks = _module("torch._dynamo.callback")
    yield from _rows(callbacks, _SCRIPTS, "callback_handler.run_start_callbacks")
    config, entry = _module("torch._inductor.config"), "_config[triton.cudagraphs]"
    yield from _rows(config, _SCRIPTS, entry)
    yield from _rows(config, _SCRIPTS, f"{entry}.env_value_force", since="2.7")
    yield from _rows(_module("torch._dynamo.backends.cudagraphs"), _SCRIPTS, "cudagraphs")
    yield from _rows(_module("torch._dynamo.eval_frame"), _FIT, "OptimizedModule")
    yield from _rows(_instance("torch", "OptimizedModule"), _FIT, "_orig_mod")


def _distributed_rows() -> Iterator[PrivateName]:
    torch, c10d = _module("torch"), "distributed.distributed_c10d"
    yield from _rows(
        torch, _RANKS, f"{c10d}._new_process_group_helper",
        parameters=("backend", "device_id", "global_ranks_in_group", "store"),
    )
    yield from _rows(torch, _RANKS, f"{c10d}._world.pg_backend_config", f"{c10d}._world.pg_map")
    yield from _rows(torch, _RANKS, f"{c10d}._set_pg_timeout", before="2.14")
    yield from _rows(torch, _RANKS, f"{c10d}._FR_SELF_RECORDING_BACKENDS", since="2.16")
    yield from _rows(_package("torch"), _RANKS, "_dynamo", "_inductor.config")
    yield from _rows(_package("torch.utils"), _BOTH, "_device")
    yield from _rows(_module("torch.utils._device"), _RANKS, "_device_constructors")
    yield from _rows(
        torch, _RANKS, "jit._builtins._register_builtin",
        "nn.parameter.UninitializedTensorMixin._allowed_methods",
    )
    yield from _rows(
        _class("torch", "distributed.ProcessGroup"), _RANKS,
        "_allgather_base", "_device_types", "_get_backend_name", "_has_hooks",
        "_reduce_scatter_base", "_start_coalescing",
    )
    yield from _rows(torch, _FASTEST, "distributed._register_comm_hook")
    yield from _rows(_instance("torch", "DistributedDataParallel"), _FASTEST, "_comm_hooks")


def _hugging_face_rows() -> Iterator[PrivateName]:
    yield from _rows(
        _module("transformers.modeling_utils"), _SCRIPTS,
        "_get_device_map", "caching_allocator_warmup", since="4.51",
    )
    yield from _rows(
        _class("transformers.trainer", "Trainer"), _TRAINER,
        "_load_from_checkpoint", "_load_scaler", "_maybe_log_save_evaluate", "_save_scaler",
    )
    trainer = _instance("transformers", "Trainer")
    yield from _rows(trainer, _TRAINER, "_globalstep_last_logged", "_total_loss_scalar")
    yield from _rows(trainer, _TRAINER, "_initial_global_step", since="5.19")
    yield from _rows(
        _instance("transformers", "Trainer", has_names=_has_autocast_forward), _TRAINER,
        "model._original_forward", package="accelerate",
    )
    yield from _rows(_class("accelerate.state", "PartialState"), _RANKS, "_prepare_backend")
    for class_name, path, since, before in (
        ("CPOTrainer", "_stored_metrics", "", ""),
        ("DPOTrainer", "_stored_metrics", "", "0.29"),
        ("DPOTrainer", "_metrics", "0.29", ""),
        ("DPOTrainer", "_total_train_tokens", "0.29", ""),
        ("KTOTrainer", "_stored_metrics", "", "1.4"),
        ("KTOTrainer", "_metrics", "1.4", ""),
        ("KTOTrainer", "_total_train_tokens", "1.8", ""),
        ("ORPOTrainer", "_stored_metrics", "", ""),
        ("RewardTrainer", "_metrics", "0.24", ""),
        ("RewardTrainer", "_total_train_tokens", "0.24", ""),
        ("SFTTrainer", "_metrics", "0.16", ""),
        ("SFTTrainer", "_total_train_tokens", "0.16", ""),
    ):
        owner = _instance("trl", class_name)
        yield from _rows(owner, _TRAINER, path, since=since, before=before)


def _lightning_rows(module: str, fit: RunKind) -> Iterator[PrivateName]:
    package = module.partition(".")[0]
    yield from _rows(_module(f"{module}.loops.loop"), fit, "_Loop")
    yield from _rows(_module(f"{module}.loops.progress"), fit, "_BaseProgress")
    for logger in "CSVLogger", "TensorBoardLogger":
        yield from _rows(_class(f"{module}.loggers", logger), fit, "_get_next_version")
    trainer = _instance(package, "Trainer")
    yield from _rows(
        trainer, fit,
        "_logger_connector._callback_metrics", "_logger_connector._logged_metrics",
    )
    yield from _rows(
        trainer, fit,
        "fit_loop.epoch_loop._batches_that_stepped", "fit_loop.epoch_loop._results",
        "fit_loop.epoch_loop.val_loop._seen_batches_per_dataloader",
    )
    yield from _rows(_instance(package, "ExperimentWriter"), fit, "_fs")
    yield from _rows(_instance(package, "ModelCheckpoint"), fit, "_every_n_train_steps")
    yield from _rows(_instance(package, "WandbLogger"), fit, "_wandb_init")
    yield from _rows(_instance(package, "WeightAveraging"), fit, "_average_model", since="2.6")
    yield from _rows(
        _module(f"{module}.trainer.connectors.accelerator_connector"), _RANKS,
        "_AcceleratorConnector",
    )


def _fabric_rows(module: str) -> Iterator[PrivateName]:
    yield from _rows(_module(f"{module}.cli"), _RANKS, "_get_num_processes")
    yield from _rows(_module(f"{module}.connector"), _RANKS, "_Connector")
    yield from _rows(
        _module(f"{module}.utilities.distributed"), _RANKS,
        "_get_default_process_group_backend_for_device",
    )


def _strategy_rows() -> Iterator[PrivateName]:
    for package in "lightning", "lightning_fabric", "pytorch_lightning":
        yield from _rows(_instance(package, "DDPStrategy"), _RANKS, "_start_method")


def _metric_rows() -> Iterator[PrivateName]:
    metric = _instance("torchmetrics", "Metric", lambda metrics: metrics.SumMetric())
    yield from _rows(metric, _FIT, "_defaults", "_reductions")
    yield from _rows(metric, _FIT, "_computed", "_forward_cache", "_update_count")
    collection = _instance(
        "torchmetrics", "MetricCollection",
        lambda metrics: metrics.MetricCollection(metrics.SumMetric()),
    )
    yield from _rows(collection, _FIT, "_enable_compute_groups", "_groups", "_groups_checked")
# fmt: on


PRIVATE_NAMES: Final = (
    *_autograd_rows(),
    *_model_rows(),
    *_loader_rows(),
    *_compiler_rows(),
    *_distributed_rows(),
    *_hugging_face_rows(),
    *_lightning_rows("lightning.pytorch", RunKind.LIGHTNING),
    *_lightning_rows("pytorch_lightning", RunKind.PYTORCH_LIGHTNING),
    *_fabric_rows("lightning.fabric"),
    *_fabric_rows("lightning_fabric"),
    *_strategy_rows(),
    *_metric_rows(),
)
