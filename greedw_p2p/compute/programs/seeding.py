"""Seeds the global random number generators, so that all machines draw the same numbers.

Every Python process of a command imports this module, so it imports no library itself.
"""

import hashlib
import os
import random
import sys
from dataclasses import dataclass
from types import ModuleType
from typing import Any, Final

from greedw_p2p.compute import patches
from greedw_p2p.compute.import_hooks import after_import


@dataclass(slots=True)
class _SeedState:
    """The latest seed, and the number of generators created without a seed since then."""

    seed: int = 0
    unseeded_generators: int = 0
    has_real_entropy: bool = False
    device_module: Any = None
    device_process: int = 0
    """The id of the process that uses the device. Forked loader processes cannot use it."""


_SEED_STATE: Final = _SeedState()


def seed_of(*numbers: int) -> int:
    """Hash integers into a 63-bit seed that is the same on every machine."""
    text = ":".join(map(str, numbers)).encode()
    return int.from_bytes(hashlib.blake2b(text, digest_size=8).digest(), "little") >> 1


def seed_global_generators(seed: int) -> None:
    """Seed the global generators of Python, numpy and PyTorch."""
    random.seed(seed)
    seed_libraries(seed)


def seed_libraries(seed: int) -> None:
    """Seed the global generators of numpy and PyTorch."""
    _SEED_STATE.seed, _SEED_STATE.unseeded_generators = seed, 0
    _SEED_STATE.has_real_entropy = False
    after_import("numpy.random", _seed_numpy)
    _seed_torch()


def use_real_entropy() -> None:
    """Leave new generators without a seed random, as under python, until the next seed."""
    _SEED_STATE.has_real_entropy = True


def entropy_state() -> tuple[int, int]:
    """Return the state from which numpy's generators without a seed get one."""
    return _SEED_STATE.seed, _SEED_STATE.unseeded_generators


def set_entropy_state(state: tuple[int, int]) -> None:
    """Load the result of ``entropy_state``."""
    _SEED_STATE.seed, _SEED_STATE.unseeded_generators = state


def add_device_generator(module: Any) -> None:  # noqa: ANN401
    """Seed the accelerator of a module such as ``torch.xpu`` whenever PyTorch is seeded."""
    _SEED_STATE.device_module, _SEED_STATE.device_process = module, os.getpid()


def seeded_device_module() -> Any:  # noqa: ANN401
    """Return the module of ``add_device_generator``; None if this process has none."""
    return _SEED_STATE.device_module if _SEED_STATE.device_process == os.getpid() else None


def seed_device() -> None:
    """Give that module's accelerator the latest seed."""
    if (module := seeded_device_module()) is not None:
        (getattr(module, "manual_seed_all", None) or module.manual_seed)(_SEED_STATE.seed)


def seed_unused_devices() -> None:
    """Give the latest seed to the GPUs that are not initialized yet, which would draw their own."""
    if sys.modules.get("torch") is not None:
        _seed_imported_torch()


def seed_future_generators() -> None:
    """Also seed PyTorch when it is imported later, and numpy generators created without a seed."""
    after_import("numpy.random", _replace_entropy)
    if "torch" not in sys.modules:  # a numpy program need not load it
        after_import("torch", _seed_imported_torch)


def _seed_numpy(module: ModuleType) -> None:
    if not _SEED_STATE.has_real_entropy:
        module.seed(_SEED_STATE.seed & 0xFFFFFFFF)


def _replace_entropy(module: ModuleType) -> None:
    # This is the source of SeedSequence(None) and default_rng().
    if module.bit_generator.randbits is not _entropy:
        patches.replace(module.bit_generator, "randbits", _entropy)


def _entropy(bits: int) -> int:
    if _SEED_STATE.has_real_entropy:
        return random.SystemRandom().getrandbits(bits)
    _SEED_STATE.unseeded_generators += 1
    return seed_of(_SEED_STATE.seed, _SEED_STATE.unseeded_generators)


def _seed_torch() -> None:
    # torch.manual_seed takes 130 times as long, because it queries every kind of device.
    if sys.modules.get("torch") is not None:
        import torch  # noqa: PLC0415

        torch.default_generator.manual_seed(_SEED_STATE.seed)
        if torch.cuda.is_initialized():
            for generator in torch.cuda.default_generators:
                generator.manual_seed(_SEED_STATE.seed)
        seed_device()


def _seed_imported_torch(_module: object = None) -> None:
    import torch  # noqa: PLC0415

    if not _SEED_STATE.has_real_entropy:
        # This includes GPUs that are initialized later.
        torch.manual_seed(_SEED_STATE.seed)  # pyright: ignore[reportUnknownMemberType]
