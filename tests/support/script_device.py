"""Makes the strict device this process's GPU for a script. Import it before the script's set-up.

``PYTEST_DEVICE`` names a file that stands for one machine's GPU. Its processes record their
reserved memory there, and ``device_runs.peak_bytes`` reads the peak of their sum.

With ``PYTEST_DEVICE_COUNT``, the machine has several GPUs. A process counts those in
``CUDA_VISIBLE_DEVICES`` and uses the first. The file of a further GPU is in the state directory of
its node, because a worker cannot write elsewhere.
"""

import fcntl
import importlib
import inspect
import mmap
import os
import secrets
from pathlib import Path
from types import SimpleNamespace

import torch
from torch.utils._pytree import tree_map_only

from greedw_p2p.compute.import_hooks import after_import

strict_device = importlib.import_module("tests.support.strict_device")

_SLOTS = 64
"""The file has the peak, and then one number per process, which locks the byte of that index."""

# A test process that has imported Lightning sets this, and CUDA would seem to be available.
os.environ.pop("PYTORCH_NVML_BASED_CUDA_CHECK", None)

_INSTALLED = list(map(str, range(int(os.environ.get("PYTEST_DEVICE_COUNT", "0")))))
_LISTED = os.environ.get("CUDA_VISIBLE_DEVICES", ",".join(_INSTALLED)).split(",")
_VISIBLE = [gpu for gpu in _LISTED if gpu in _INSTALLED]
_PATH = Path(os.environ["PYTEST_DEVICE"])
if _INSTALLED and _VISIBLE[0] != "0":
    _PATH = _PATH.parent / "gpus" / _VISIBLE[0] / _PATH.name

_FILE = os.open(_PATH, os.O_RDWR | os.O_CREAT)
os.ftruncate(_FILE, 8 * _SLOTS)
_SIZES = memoryview(mmap.mmap(_FILE, 8 * _SLOTS)).cast("q")


def _lock(slot):
    try:
        fcntl.lockf(_FILE, fcntl.LOCK_EX | fcntl.LOCK_NB, 1, slot)
    except OSError:
        return False
    return True


_SLOT = next(filter(_lock, range(1, _SLOTS)))


def _record(reserved_bytes):
    _SIZES[_SLOT] = reserved_bytes
    for slot in range(1, _SLOTS):
        if slot != _SLOT and _SIZES[slot] and _lock(slot):  # its process has ended
            _SIZES[slot] = 0
            fcntl.lockf(_FILE, fcntl.LOCK_UN, 1, slot)
    _SIZES[0] = max(_SIZES[0], sum(_SIZES[1:]))


def _save(value, *args, _own=torch.save, **kwargs):
    """Save through the host, because the device's storages have no C++ allocator."""
    _own(tree_map_only(torch.Tensor, torch.Tensor.cpu, value), *args, **kwargs)


def _load(file, map_location=None, _own=torch.load, **kwargs):
    return _own(file, "cpu", **kwargs)


def _properties(_device=None, _own=torch.strict.get_device_properties):
    return SimpleNamespace(**vars(_own()), uuid=_PATH)


def _initial_seed():
    """Return the seed that CUDA would start with: the newest queued one, or else a random one."""
    queued = torch.cuda._lazy_seed_tracker.manual_seed_all_cb
    return inspect.getclosurevars(queued[0]).nonlocals["seed"] if queued else secrets.randbits(63)


def _support_bfloat16(module):
    is_supported = "PYTEST_DEVICE_LACKS_BFLOAT16" not in os.environ
    module.is_torch_bf16_gpu_available = module.is_bf16_available = lambda *_: is_supported


def _disable_hub_kernels(module):
    module.kernelize = lambda *_, **__: None  # it rejects an unknown type of device


def _honor_use_cpu(module):
    """Accelerate's variable would override ``use_cpu``, which a real GPU does not."""
    finish = module.TrainingArguments.__post_init__

    def choose_and_finish(arguments):
        if arguments.use_cpu:
            os.environ["ACCELERATE_TORCH_DEVICE"] = "cpu"
        finish(arguments)

    module.TrainingArguments.__post_init__ = choose_and_finish


after_import("transformers.modeling_utils", _disable_hub_kernels)
after_import("transformers.training_args", _honor_use_cpu)
strict_device.STATE.on_reserve = _record
strict_device._GENERATORS[0].manual_seed(_initial_seed())
torch.save, torch.load = _save, _load
torch.cuda.device_count, torch.strict.get_device_properties = lambda: len(_VISIBLE), _properties
torch.accelerator.empty_cache = torch.strict.empty_cache
torch.Tensor.pin_memory = lambda tensor, *_: tensor
os.environ["ACCELERATE_TORCH_DEVICE"] = str(strict_device.DEVICE)
for _name in ("transformers.training_args", "accelerate.accelerator"):
    after_import(_name, _support_bfloat16)
