"""Chooses the builds of PyTorch, JAX and TensorFlow for this machine's GPUs.

The public index's PyTorch is preferred, because that index's extensions, such as vLLM, are linked
against its version of CUDA. uv's ``--torch-backend`` does not replace them.
"""

import os
import platform
import re
from collections.abc import Collection, Iterable, Iterator
from dataclasses import dataclass
from typing import Final, Self

from packaging.requirements import Requirement
from packaging.specifiers import SpecifierSet
from packaging.version import Version

from greedw_daemon.system.gpus import is_cpu_only, may_have_gpu
from greedw_daemon.system.nvidia import query_nvidia
from greedw_p2p.compute.shipping.distributions import PYTORCH, Inventory, name_of

_SOURCE_VARIABLES: Final = (
    "UV_TORCH_BACKEND", "UV_INDEX", "UV_EXTRA_INDEX_URL", "UV_FIND_LINKS", "UV_OFFLINE",
)  # fmt: skip
"""Variables with which the machine's owner chooses the source of PyTorch."""

_MIRROR_VARIABLES: Final = ("UV_DEFAULT_INDEX", "UV_INDEX_URL")
"""Variables that usually name a mirror of the public index, with its one build of each release."""

_BACKEND: Final = re.compile(r"cpu|xpu|cu\d+|rocm[\d.]+")
_JAX_CUDA_EXTRA: Final = re.compile(r"cpu|cuda(\d+([-_]pip)?)?")

_CUDA_13_PACKAGES: Final = frozenset({"jax-cuda13-plugin", "nvidia-cudnn-cu13"})
"""Beside these, JAX uses CUDA 13 too. The cuDNN for CUDA 12 would overwrite that of PyTorch."""

_MAXWELL: Final = 50
_VOLTA: Final = 70
_TURING: Final = 75
_BLACKWELL: Final = 100
"""Compute capabilities. Builds for CUDA 12.6 have kernels from Maxwell until before Blackwell, and
later builds only from Turing on."""

_CUDA_12_DRIVER: Final = 525
_CUDA_13_DRIVER: Final = 580

_EARLIER_BACKENDS: Final = (
    ((1, 8), ""), ((1, 10), "cu111"), ((1, 13), "cu113"), ((2, 0), "cu117"), ((2, 1), "cu118"),
    ((2, 6), "cu121"),
)  # fmt: skip
"""The backend for the releases before each of these. Only CUDA 12.6 has all from 2.6 to 2.14."""

_DEFAULT_CUDA_11: Final = (1, 13)
_DEFAULT_CUDA_12: Final = (2, 1)
_DEFAULT_CUDA_12_8: Final = (2, 8)
_DEFAULT_CUDA_13: Final = (2, 11)
_NEWEST: Final = (99,)
_FIRST_JAX_WITH_CUDA_13: Final = Version("0.7.1")


@dataclass(frozen=True, slots=True)
class TorchBuild:
    """The source of PyTorch.

    Attributes:
        backend: a value of uv's ``--torch-backend``; empty for the index of all other packages.
        has_substitute: whether the build in that index works on this machine too.
    """

    backend: str = ""
    has_substitute: bool = True


@dataclass(frozen=True, slots=True)
class NvidiaGpus:
    """The range of the usable GPUs' compute capabilities, such as 61, and the driver's version.

    ``driver`` is 0 without any GPU, and the range is 0 if all are too old for current builds.
    """

    oldest: int = 0
    newest: int = 0
    driver: int = 0

    @classmethod
    def query(cls) -> Self:
        """Ask the driver, which can take seconds."""
        output = "\n".join(query_nvidia("compute_cap,driver_version"))
        rows = re.findall(r"(?m)^(\d+)\.(\d), *(\d+)", output)
        capabilities = (int(major + minor) for major, minor, _ in rows)
        usable = [one for one in capabilities if one >= _MAXWELL] or [0]
        return cls(min(usable), max(usable), int(rows[0][2]) if rows else 0)

    @property
    def is_usable(self) -> bool:
        """Whether builds for CUDA have kernels for a GPU."""
        return self.newest >= _MAXWELL

    @property
    def runs_cuda_13(self) -> bool:
        """Whether the driver and all GPUs support that version."""
        return self.driver >= _CUDA_13_DRIVER and self.oldest >= _TURING


def torch_build(
    base: Inventory, requirements: Iterable[Requirement], gpus: NvidiaGpus
) -> TorchBuild:
    """Return the build of the base's PyTorch, or else a build for the machine's GPUs."""
    mirrors = "".join(os.environ.get(name, "") for name in _MIRROR_VARIABLES)
    if any(map(os.environ.get, _SOURCE_VARIABLES)) or re.search(r"/(cu\d+|rocm[\d.]+)\b", mirrors):
        return TorchBuild()
    if "torch" in base.versions:
        tag = base.versions["torch"].local or ""
        return TorchBuild(tag if _BACKEND.fullmatch(tag) and not mirrors else "")
    # uv's "auto" takes the newest CUDA that the driver can load, even if that has no kernels for
    # the GPU or no build of the required release. Under WSL2, it may find no GPU.
    if gpus.is_usable:
        bounds = [
            bound for one in requirements if name_of(one) == "torch" for bound in one.specifier
        ]
        oldest, newest = _release_range(SpecifierSet(",".join(map(str, bounds))))
        # Elsewhere, a dependency may select an older release, whose default build has no CUDA.
        if _suits_default(gpus, newest) and platform.machine() == "x86_64":
            return TorchBuild()
        build = TorchBuild(_cuda_backend(gpus, oldest, newest), _suits_default(gpus, newest))
    elif gpus.driver:
        build = TorchBuild("cpu")
    else:
        build = TorchBuild("auto", has_substitute=not may_have_gpu(os.environ))
    return TorchBuild() if mirrors and build.has_substitute else build


def has_cpu_build_beside_gpu(base: Inventory, gpus: NvidiaGpus) -> bool:
    """Return whether the base's PyTorch cannot use a GPU for which a build exists."""
    version = base.versions.get("torch")
    return version is not None and version.local == "cpu" and gpus.is_usable


def has_extension_for_other_cuda(base: Inventory, overlay: Inventory, gpus: NvidiaGpus) -> bool:
    """Return whether an added extension needs the default build instead of the base's PyTorch.

    A package that pins PyTorch exactly is usually compiled against it.
    """
    version = base.versions.get("torch")
    if version is None or not (label := re.fullmatch(r"cu(\d\d)\d", version.local or "")):
        return False
    release = version.release[:2]
    default_cuda = 11 + (release >= _DEFAULT_CUDA_12) + (release >= _DEFAULT_CUDA_13)
    if int(label[1]) == default_cuda or not gpus.is_usable or not _suits_default(gpus, release):
        return False
    added = (
        name
        for name, installed in overlay.versions.items()
        if name not in PYTORCH and installed != base.versions.get(name)
    )
    required = (one for name in added for one in overlay.requirements_of(name))
    bounds = (bound for one in required if name_of(one) == "torch" for bound in one.specifier)
    return any(bound.operator == "==" for bound in bounds)


def has_public_build(base: Inventory, gpus: NvidiaGpus) -> bool:
    """Return whether an index has a PyTorch that can replace the base's. A Jetson has its own."""
    is_nvidia = platform.machine() == "x86_64" and gpus.is_usable
    return is_nvidia or base.versions["torch"].local == "cpu" or is_cpu_only("auto")


def for_this_machine(requirement: Requirement, gpus: NvidiaGpus) -> Requirement:
    """Return a requirement without the submitting machine's choice of a build."""
    own = Requirement(str(requirement))
    match name_of(own):
        case "jax":
            own.extras = {extra for extra in own.extras if not _JAX_CUDA_EXTRA.fullmatch(extra)}
        case "tensorflow":
            own.extras -= {"and-cuda"}
        case "tensorflow-cpu" if gpus.is_usable:
            own.name = "tensorflow"
        case _:
            pass
    return own


def gpu_extras(
    inventory: Inventory, used: Collection[str], gpus: NvidiaGpus
) -> Iterator[Requirement]:
    """Yield the requirements with which the used installations of JAX and TensorFlow get CUDA."""
    if not gpus.is_usable:
        return
    versions = inventory.versions
    if "tensorflow" in used:
        yield Requirement(f"tensorflow[and-cuda]=={versions['tensorflow']}")
    if "jax" in used and gpus.driver >= _CUDA_12_DRIVER:
        offered = inventory.extras_of("jax")
        prefers_13 = bool(_CUDA_13_PACKAGES & versions.keys()) or "cuda12" not in offered
        is_13 = prefers_13 and gpus.runs_cuda_13 and versions["jax"] >= _FIRST_JAX_WITH_CUDA_13
        yield Requirement(f"jax[cuda{13 if is_13 else 12}]=={versions['jax']}")


def _cuda_backend(gpus: NvidiaGpus, oldest: tuple[int, ...], newest: tuple[int, ...]) -> str:
    if gpus.newest >= _BLACKWELL:
        has_13 = gpus.driver >= _CUDA_13_DRIVER and newest >= (2, 9)
        return "cu130" if has_13 else "cu128"
    if gpus.runs_cuda_13 and oldest >= _DEFAULT_CUDA_13:
        return "cu130"
    backend = next((name for first, name in _EARLIER_BACKENDS if newest < first), "cu126")
    return "cu118" if backend.startswith("cu12") and gpus.driver < _CUDA_12_DRIVER else backend


def _suits_default(gpus: NvidiaGpus, release: tuple[int, ...]) -> bool:
    """Return whether the public index's build of a release has kernels, and the driver loads it."""
    if release >= _DEFAULT_CUDA_13:
        return gpus.runs_cuda_13
    if platform.machine() != "x86_64":
        return False
    if release < _DEFAULT_CUDA_11:
        return gpus.newest <= _TURING
    has_kernels = (
        gpus.oldest >= _VOLTA if release >= _DEFAULT_CUDA_12_8 else gpus.newest < _BLACKWELL
    )
    return has_kernels and gpus.driver >= _CUDA_12_DRIVER


def _release_range(specifier: SpecifierSet) -> tuple[tuple[int, ...], tuple[int, ...]]:
    """Return the oldest and the newest feature release that a specifier admits."""
    named = [one.version.removesuffix(".*") for one in specifier]
    grid = (f"{major}.{minor}.{last}" for major in (1, 2) for minor in range(40) for last in (0, 9))
    admitted = [Version(one).release[:2] for one in specifier.filter([*named, *grid])]
    return min(admitted, default=()), max(admitted, default=_NEWEST)
