"""Makes a script's set-up wait for its turn on a GPU before it puts a model there.

Nothing here imports a library before the script does.
"""

from collections.abc import Callable
from contextlib import suppress
from functools import wraps
from typing import Any

from greedw_p2p.compute import patches
from greedw_p2p.compute.import_hooks import after_import, remove_hooks_of
from greedw_p2p.scripts.checks.failed_checks import attempt


def claim_before_first_model(may_claim: Callable[[], bool]) -> "FirstDeviceUse":
    """Take the turn when the first parameter reaches a device, if ``may_claim`` then agrees."""
    first_use = FirstDeviceUse(may_claim)
    after_import("torch", first_use.watch_modules)
    after_import("transformers.modeling_utils", first_use.watch_device_maps)
    return first_use


class FirstDeviceUse:
    """The hooks that see a model's move to a device."""

    def __init__(self, may_claim: Callable[[], bool]) -> None:
        self._may_claim, self._is_pending = may_claim, True
        self._remove_parameter_hook: Callable[[], None] = lambda: None

    def remove_unless_needed(self) -> None:
        """Remove the hooks of an undistributed run, unless it may still have to wait for a GPU."""
        import torch  # noqa: PLC0415 - the script has imported it

        # An unsupported release may lack this function.
        if not (self._is_pending and attempt(lambda: torch.accelerator.is_available())):  # noqa: PLW0108
            self._remove_parameter_hook()
            remove_hooks_of({__name__})

    def watch_modules(self, _module: object) -> None:
        """Take the turn when a parameter is created on a device, or moved there."""
        import torch  # noqa: PLC0415 - the script has imported it

        if (apply := getattr(torch.nn.Module, "_apply", None)) is None:
            return  # a training call reports it

        @wraps(apply)
        def claim_and_apply(module: object, fn: Any, *args: object, **kwargs: object) -> object:  # noqa: ANN401
            # Other callers than to() and cuda() may pass a function with side effects.
            if self._is_pending and getattr(fn, "__module__", "") == apply.__module__:
                # The conversion itself reports an error.
                attempt(lambda: self._note(fn(torch.empty(0, device="cpu")).device))
            return apply(module, fn, *args, **kwargs)

        def on_parameter(_module: object, _name: str, parameter: Any) -> None:  # noqa: ANN401
            self._note(parameter.device)

        patches.replace(torch.nn.Module, "_apply", claim_and_apply)
        hook = torch.nn.modules.module.register_module_parameter_registration_hook(on_parameter)
        self._remove_parameter_hook = hook.remove

    def watch_device_maps(self, module: Any) -> None:  # noqa: ANN401
        """Take the turn before transformers measures the free memory for a ``device_map``."""
        import torch  # noqa: PLC0415 - the script has imported it

        resolve: Any = getattr(module, "_get_device_map", None)

        def claim_and_resolve(
            model: object,
            device_map: Any,  # noqa: ANN401
            *args: object,
            **more: object,
        ) -> object:
            # An index stands for a GPU of any type.
            for name in (
                [0] if isinstance(device_map, str) else (device_map or dict[str, int]()).values()
            ):
                with suppress(RuntimeError, AssertionError):  # "disk", or there is no GPU
                    self._note(torch.empty(0, device=name).device)
            return resolve(model, device_map, *args, **more)

        if resolve is not None:
            patches.replace(module, "_get_device_map", claim_and_resolve)
        # It would put the whole model into one segment of the allocator, and any tensor that stays
        # on the device between two turns would keep that segment reserved.
        with suppress(patches.MissingAttributeError):  # a training call reports it
            patches.replace(module, "caching_allocator_warmup", patches.do_nothing)

    def _note(self, device: Any) -> None:  # noqa: ANN401
        if self._is_pending and device.type not in {"cpu", "meta"}:
            from greedw_p2p.compute.pytorch.offloading import claim_device  # noqa: PLC0415

            self._is_pending = False
            if self._may_claim():
                claim_device(device)
