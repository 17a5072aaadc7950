"""Makes Accelerate, transformers, Fabric and Lightning train as the run's ranks.

With torchrun's variables alone, Accelerate trains a separate copy on each machine without a GPU.
Fabric and Lightning do so on any machine, unless the script states the number of nodes.

The ranks share one disk, so only rank 0 counts as a machine's main process. The frameworks' local
ranks keep the value of ``LOCAL_RANK``, because they and their scripts use it as a GPU's index.
"""

# ruff: noqa: ANN401, FBT001, FBT002, SLF001

import os
import re
from collections.abc import Callable
from functools import partial, wraps
from typing import Any, Final

from greedw_daemon.rank_process.distributed.variables import local_size
from greedw_daemon.ranks.protocol import RankSettings
from greedw_p2p.adapters.libraries.library_checks import LibraryCheck
from greedw_p2p.import_hooks import after_import

_CONNECTORS: Final = {
    "lightning.fabric.connector": "_Connector",
    "lightning_fabric.connector": "_Connector",
    "lightning.pytorch.trainer.connectors.accelerator_connector": "_AcceleratorConnector",
    "pytorch_lightning.trainer.connectors.accelerator_connector": "_AcceleratorConnector",
}


def adapt_frameworks(
    settings: RankSettings,
    notify: Callable[[str], None],
    libraries: LibraryCheck,
    accelerate_defaults: str,
) -> None:
    """Change each framework when the script imports it."""
    after_import("accelerate.state", _adapt_accelerate)
    after_import("accelerate.state", _use_one_main_process)
    after_import("transformers.training_args", _save_on_one_node)
    after_import("transformers.trainer", _use_one_process_zero)
    if accelerate_defaults:  # for a program that calls the launcher as a library, as trl does
        after_import(
            "accelerate.commands.config.config_args",
            lambda module: setattr(module, "default_config_file", accelerate_defaults),
        )
    for name in _CONNECTORS:
        after_import(name, partial(_adapt_lightning, settings, notify, libraries))
    for package in "lightning.fabric", "lightning_fabric":
        after_import(f"{package}.utilities.distributed", _use_one_backend_name)
        after_import(f"{package}.cli", _start_one_process)
        after_import(f"{package}.fabric", _let_rank_zero_go_first)
    for package in "lightning.pytorch", "pytorch_lightning":
        after_import(f"{package}.trainer.connectors.data_connector", _prepare_data_once)


def _adapt_accelerate(module: Any) -> None:
    prepare = module.PartialState._prepare_backend

    @wraps(prepare)
    def prepare_distributed(
        state: Any, cpu: object = False, sagemaker_dp: object = False, backend: str | None = None
    ) -> tuple[str, object]:
        chosen, kind = prepare(state, cpu, sagemaker_dp, backend)
        if kind == module.DistributedType.NO:  # Accelerate has found no GPU
            chosen, kind = prepare(state, cpu=True)
        if kind == module.DistributedType.MULTI_CPU and state.device is None:
            state.device = module.torch.device("cpu")  # torch.load rejects the default, cpu:0
        return backend or chosen, kind

    module.PartialState._prepare_backend = prepare_distributed


def _use_one_main_process(module: Any) -> None:
    """Transformers' ``main_process_first`` and Accelerate's other methods depend on these two."""
    state = module.PartialState

    @wraps(state.on_local_process)
    def on_local_process(
        self: Any, function: object = None, local_process_index: int | None = None
    ) -> object:
        return self.on_process(function, local_process_index)

    state.is_local_main_process, state.on_local_process = state.is_main_process, on_local_process


def _save_on_one_node(module: Any) -> None:
    def should_save(arguments: Any) -> bool:
        return bool(arguments.process_index == 0)

    module.TrainingArguments.should_save = property(should_save)


def _use_one_process_zero(module: Any) -> None:
    module.Trainer.is_local_process_zero = module.Trainer.is_world_process_zero


def _prepare_data_once(module: Any) -> None:
    prepare = module._DataConnector.prepare_data

    @wraps(prepare)
    def prepare_on_rank_zero(connector: Any) -> None:
        for owner in connector.trainer.datamodule, connector.trainer.lightning_module:
            if getattr(owner, "prepare_data_per_node", False):
                owner.prepare_data_per_node = False
        prepare(connector)

    module._DataConnector.prepare_data = prepare_on_rank_zero


def _let_rank_zero_go_first(module: Any) -> None:
    go_first = module.Fabric.rank_zero_first

    @wraps(go_first)
    def rank_zero_first(fabric: object, local: bool = False) -> object:
        del local
        return go_first(fabric)

    module.Fabric.rank_zero_first = rank_zero_first


def _adapt_lightning(
    settings: RankSettings, notify: Callable[[str], None], libraries: LibraryCheck, module: Any
) -> None:
    connector = getattr(module, _CONNECTORS[module.__name__])
    construct = connector.__init__
    world_size, devices = settings.world_size, local_size(settings)
    placement = {"devices": devices, "num_nodes": world_size // devices}
    has_asked_for_several = False
    from_launcher: dict[str, str] = {}

    @wraps(construct)
    def construct_as_rank(self: object, **options: Any) -> None:
        nonlocal has_asked_for_several
        if "fabric" in module.__name__:  # the variables of `fabric run` override the arguments
            for name in "devices", "num_nodes", "strategy":
                if value := os.environ.pop(f"LT_{name.upper()}", ""):
                    from_launcher[name] = value
        options |= from_launcher
        strategy = options.get("strategy", "auto")
        asked = _device_count(options.get("devices")) * int(options.get("num_nodes", 1))
        if asked == 1 and strategy == "auto" and has_asked_for_several:
            # Lightning recommends a second Trainer with one device for the final test.
            construct(self, **options)
            return
        has_asked_for_several |= asked != 1
        if asked not in {0, world_size}:
            notify(
                f"the script's devices and num_nodes give a world size of {asked}, but --ranks "
                f"sets it to {world_size}"
            )
        libraries.check_objects(strategy)
        if isinstance(strategy, str):
            strategy = re.sub(r"^auto$|^ddp_(spawn|fork|notebook)", "ddp", strategy)
        elif hasattr(strategy, "_start_method"):
            strategy._start_method = "popen"
        construct(self, **options | placement | {"strategy": strategy})

    connector.__init__ = construct_as_rank


def _device_count(devices: object) -> int:
    """Return the number of devices in a count or a list of indices, or 0 for all devices."""
    text = str(devices).strip()
    return int(text) if text.isdecimal() else len(re.findall(r"(?<!-)\d+", text))


def _start_one_process(module: Any) -> None:
    """``fabric run --devices 4`` would otherwise look for four GPUs on this machine."""

    def process_count(*_: object) -> int:
        return 1

    module._get_num_processes = process_count


def _use_one_backend_name(module: Any) -> None:
    """Lightning chooses collectives by the backend, so ranks with and without a GPU must agree."""

    def backend_for(_device: object) -> str:
        return "gloo"

    module._get_default_process_group_backend_for_device = backend_for
