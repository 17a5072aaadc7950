"""Makes Accelerate, transformers, Fabric and Lightning train as the run's ranks.

With torchrun's variables alone, Accelerate trains a separate copy on each machine without a GPU.
Fabric and Lightning do so on any machine, unless the script states the number of nodes.
"""

# ruff: noqa: ANN401, SLF001

import os
import re
from collections.abc import Callable
from functools import partial, wraps
from typing import Any, Final, NoReturn

from greedw_cli.scripts.rank_files.paths import original
from greedw_cli.scripts.rank_process.distributed.configurations import record_configurations
from greedw_daemon.ranks.protocol import RankSettings
from greedw_p2p.compute import patches
from greedw_p2p.compute.import_hooks import after_import
from greedw_p2p.compute.program_errors import ProgramError
from greedw_p2p.scripts.libraries.library_checks import LibraryCheck

_CONNECTORS: Final = {
    "lightning.fabric.connector": "_Connector",
    "lightning_fabric.connector": "_Connector",
    "lightning.pytorch.trainer.connectors.accelerator_connector": "_AcceleratorConnector",
    "pytorch_lightning.trainer.connectors.accelerator_connector": "_AcceleratorConnector",
}


def adapt_frameworks(
    settings: RankSettings,
    notify: Callable[[str], None],
    refuse: Callable[[ProgramError], NoReturn],
    is_parent: Callable[[], bool],
    libraries: LibraryCheck,
    accelerate_defaults: str,
) -> None:
    """Change each framework when the script imports it."""
    record_configurations()
    after_import("accelerate.state", _adapt_accelerate)
    if accelerate_defaults:  # for a program that calls the launcher as a library, as trl does
        after_import(
            "accelerate.commands.config.config_args",
            lambda module: patches.replace(module, "default_config_file", accelerate_defaults),
        )
    for name in _CONNECTORS:
        after_import(
            name, partial(_adapt_lightning, settings, notify, refuse, is_parent, libraries)
        )
    for package in "lightning.fabric", "lightning_fabric":
        after_import(f"{package}.utilities.distributed", _use_one_backend_name)
        after_import(f"{package}.cli", _start_one_process)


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

    patches.replace(module.PartialState, "_prepare_backend", prepare_distributed)


def _adapt_lightning(
    settings: RankSettings,
    notify: Callable[[str], None],
    refuse: Callable[[ProgramError], NoReturn],
    is_parent: Callable[[], bool],
    libraries: LibraryCheck,
    module: Any,
) -> None:
    connector = getattr(module, _CONNECTORS[module.__name__])
    construct = connector.__init__
    world_size = settings.world_size
    placement = {"devices": 1, "num_nodes": world_size}
    has_asked_for_several = False
    from_launcher: dict[str, str] = {}

    @wraps(construct)
    def construct_as_rank(self: Any, **options: Any) -> None:
        nonlocal has_asked_for_several
        if is_parent():  # it evaluates the result of its processes
            construct(self, **options)
            return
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
            if "devices" not in from_launcher and (error := _override_error(options, world_size)):
                refuse(error)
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
        # Lightning has verified the one device. It now selects a device by the local rank.
        if devices := getattr(self.strategy, "parallel_devices", None):
            self.strategy.parallel_devices = world_size * devices[:1]
            self.strategy.num_nodes = 1

    patches.replace(connector, "__init__", construct_as_rank)


def _override_error(options: dict[str, Any], world_size: int) -> ProgramError | None:
    """Return the error if the override can give another result than the script's own option."""
    from greedw_cli.scripts.rank_process.distributed import device_option  # noqa: PLC0415 - rarely needed

    devices = _device_count(options.get("devices"))
    nodes = int(options.get("num_nodes", 1))
    place = device_option.other_use_by_caller(["devices"], (devices, world_size))
    if nodes > 1 and not place:
        place = device_option.other_use_by_caller(["num_nodes"], (nodes, 1))
    if not place:
        return None
    given = f"devices={options['devices']}" + (f" and num_nodes={nodes}" if nodes > 1 else "")
    return ProgramError(
        f"the script sets {given}, but the run's world size is {world_size}. greedw cannot "
        f"override that value, because {original(place)} uses it too",
        hint=f"set the script's own option to {world_size} devices on one node, as on a machine "
        f"with that many GPUs. It is often --devices {world_size}",
    )


def _device_count(devices: object) -> int:
    """Return the number of devices in a count or a list of indices, or 0 for all devices."""
    text = str(devices).strip()
    return int(text) if text.isdecimal() else len(re.findall(r"(?<!-)\d+", text))


def _start_one_process(module: Any) -> None:
    """``fabric run --devices 4`` would otherwise look for four GPUs on this machine."""

    def process_count(*_: object) -> int:
        return 1

    patches.replace(module, "_get_num_processes", process_count)


def _use_one_backend_name(module: Any) -> None:
    """Lightning chooses collectives by the backend, so ranks with and without a GPU must agree."""

    def backend_for(_device: object) -> str:
        return "gloo"

    patches.replace(module, "_get_default_process_group_backend_for_device", backend_for)
