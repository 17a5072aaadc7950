"""Makes a script's set-up wait for its turn on a GPU before it puts a model there.

Nothing here imports a library before the script does.
"""

from collections.abc import Callable
from contextlib import suppress
from functools import wraps
from typing import Any

from greedw_p2p.adapters.context.failed_checks import attempt
from greedw_p2p.import_hooks import after_import


def claim_before_first_model(may_claim: Callable[[], bool]) -> None:
    """Take the turn when the first parameter reaches a device, if ``may_claim`` then agrees."""
    first_use = _FirstUse(may_claim)
    after_import("torch", first_use.watch_modules)
    after_import("transformers.modeling_utils", first_use.watch_device_maps)


class _FirstUse:
    def __init__(self, may_claim: Callable[[], bool]) -> None:
        self._may_claim, self._is_pending = may_claim, True

    def watch_modules(self, _module: object) -> None:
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

        torch.nn.Module._apply = claim_and_apply  # noqa: SLF001
        torch.nn.modules.module.register_module_parameter_registration_hook(on_parameter)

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
            module._get_device_map = claim_and_resolve  # noqa: SLF001
        # It would put the whole model into one segment of the allocator, and any tensor that stays
        # on the device between two turns would keep that segment reserved.
        module.caching_allocator_warmup = _skip

    def _note(self, device: Any) -> None:  # noqa: ANN401
        if self._is_pending and device.type not in {"cpu", "meta"}:
            from greedw_p2p.pytorch.offloading import claim_device  # noqa: PLC0415

            self._is_pending = False
            if self._may_claim():
                claim_device(device)


def _skip(*_: object, **__: object) -> None:
    """Reserve no memory."""
