"""Keeps a user's code in a worker or a command from changing the user's files.

An overlay lets its writes succeed. Landlock denies those that bypass the overlay, as native code
and subprocesses can. Without Landlock, a script is not repeated where its project is visible.
A worker's script also does not see the files of earlier workers.
"""

import fcntl
import getpass
import os
import secrets
import shutil
import site
import sys
import tempfile
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import Any, Final

from greedw_daemon.system.nvidia import load_cuda_module
from greedw_daemon.system.patch_table import publish_patches
from greedw_daemon.system.write_limits import SYSTEM_DIRECTORIES, limit_writes
from greedw_daemon.worker.process.child_processes import clean_up_at_exit
from greedw_p2p import record
from greedw_p2p.compute import patches
from greedw_p2p.compute.interception import overlay_policy
from greedw_p2p.compute.interception.caches import cache_directories, private_hub_login
from greedw_p2p.compute.interception.overlay import Overlay, RealChanges
from greedw_p2p.compute.program_errors import AdmissionError
from greedw_p2p.compute.shipping.bundle import unpack
from greedw_p2p.compute.shipping.file_layout import FileLayout, decoded, is_within
from greedw_p2p.compute.shipping.hosted_scripts import copy_root
from greedw_p2p.compute.shipping.launch import LaunchSettings, original_projects
from greedw_p2p.compute.shipping.manifest import MANIFEST_FILE, DataManifest
from greedw_p2p.compute.shipping.start_variables import HASH_SEED, hide_default_hash_seed
from greedw_p2p.description.program_settings import SCRIPT_FILE
from greedw_p2p.errors import DataSetError, MalformedMessageError

_BUNDLE: Final = "packed"
_OVERLAYS: Final = "overlays"
"""Siblings of the working directory. The second has one directory for each worker."""

_NATIVE_CACHES: Final = {"CUDA_CACHE_PATH": "nv", "TRITON_CACHE_DIR": "triton"}
"""Variables for the caches of GPU code, with their hidden default directories in the home."""

_GPU_VARIABLES: Final = {"CUDA_VISIBLE_DEVICES": "0", "CUDA_DEVICE_ORDER": "FASTEST_FIRST"}
"""The variables that select a worker's GPU, with the values that equal their absence."""

_cleaners: Final[list[object]] = []


@cache
def private_temporary_path() -> str:
    """Return the temporary directory that ``make_writes_private`` creates for this process."""
    # Not in the state directory, because the path of a Unix socket has at most 107 bytes.
    return os.path.join(tempfile.gettempdir(), f"greedw-{secrets.token_hex(5)}")


def isolate_script(directory: Path) -> None:
    """Prepare this process, for the rest of its life, for the script in a program's directory.

    Raises:
        AdmissionError: the script's native code could change its original project.
        DataSetError: the state directory or the temporary directory cannot be written.
    """
    launch, overlays = LaunchSettings.read(directory), directory.with_name(_OVERLAYS)
    projects = original_projects(directory)
    publish_patches()
    keep_own_gpu()
    if HASH_SEED not in launch.variables:
        hide_default_hash_seed()
    os.environ.update({name: os.fsdecode(value) for name, value in launch.variables.items()})
    try:
        _discard_earlier_outputs(directory, overlays)
    except OSError as error:
        raise _preparation_error(error) from error
    is_complete = make_writes_private(projects, [str(directory.parents[2])], overlays)
    try:
        os.environ.update(private_hub_login(os.environ, tempfile.gettempdir()))
    except OSError as error:
        raise _preparation_error(error) from error
    if not is_complete:
        refuse_visible_project(directory)


def make_writes_private(
    projects: Sequence[str], writable: Sequence[str], parent: Path | None = None
) -> bool:
    """Discard this process's changes outside ``writable`` and the caches when it ends.

    They are stored below ``parent``, or else in the temporary directory.

    Returns:
        Whether Landlock denies all other changes to this thread and to those that it starts.

    Raises:
        DataSetError: the directories for the changes cannot be created.
    """
    projects = list(map(os.path.realpath, projects))
    copies = [root for root in map(copy_root, projects) if root]
    load_cuda_module()
    try:
        private = tempfile.mkdtemp(prefix="greedw-", dir=parent)
        temporary = private_temporary_path()
        private_temporary_path.cache_clear()
        os.mkdir(temporary, 0o700)
        _cleaners.append(clean_up_at_exit(private, temporary))
        _create_caches(projects)
        real = [*writable, temporary, *SYSTEM_DIRECTORIES, *_package_directories(projects)]
        rules = overlay_policy.member_rules([*projects, *copies], real)
        overlay = Overlay(private, rules)
    except OSError as error:
        raise _preparation_error(error) from error
    os.environ["TMPDIR"] = tempfile.tempdir = temporary
    allowed = [private, *(path for path, rule in rules.items() if rule is not RealChanges.NONE)]
    is_limited = limit_writes(one for path in allowed for one in _without_copies(path, copies))
    if not is_limited:
        sys.dont_write_bytecode = True  # imports bypass the overlay
    overlay_policy.activate(overlay)
    return is_limited


def refuse_visible_project(directory: Path) -> None:
    """Raise AdmissionError if this machine, which lacks Landlock, has a script's project."""
    layout = FileLayout.read(directory)
    projects = map(layout.path_of, decoded(layout.spellings).values())
    visible = next(filter(os.path.isdir, projects), "")
    if visible and not _ignores_checks(directory):
        raise AdmissionError(
            f"this machine has no Landlock, so a repetition of the script's set-up could change "
            f"the files in {visible}",
            hint="use Linux 5.13 or newer, with Landlock enabled and allowed in containers",
        )


def _ignores_checks(directory: Path) -> bool:
    # Imported late, because it loads PyTorch.
    from greedw_p2p.scripts.recipes.recipe_summary import ScriptLaunch  # noqa: PLC0415

    with suppress(OSError, MalformedMessageError):
        launch = record.unpack((directory / SCRIPT_FILE).read_bytes(), ScriptLaunch)
        return launch.recipe_summary.ignores_checks
    return False


def _preparation_error(error: OSError) -> DataSetError:
    return DataSetError(
        f"the directories for the script's outputs cannot be prepared: {error}",
        hint="free up space, or set TMPDIR where greedwd is started",
    )


def gpu_variables(environment: Mapping[str, str]) -> dict[str, str]:
    """Return the variables that select a GPU."""
    return {name: environment[name] for name in _GPU_VARIABLES if name in environment}


def keep_own_gpu(given: Mapping[str, str] = os.environ) -> None:
    """Ignore a script's choice among the GPUs of another machine, unless it hides them all.

    ``given`` has the variables with which the daemon has started the script's command.
    """
    own: Any = type(os.environ)
    kept = _GPU_VARIABLES | gpu_variables(given)

    def set_variable(variables: object, name: str, value: str) -> None:
        own.__setitem__(variables, name, value if value in {"", "-1"} else kept.get(name, value))

    patches.replace(
        os.environ, "__class__", type(own.__name__, (own,), {"__setitem__": set_variable})
    )
    os.environ.update(gpu_variables(given) | gpu_variables(os.environ))  # a shell's choice


def _without_copies(directory: str, copies: list[str]) -> list[str]:
    """Return a directory, or its other entries if it has a hosted project. Landlock cannot deny."""
    real = Path(directory).resolve()
    if not any(Path(one).is_relative_to(real) and os.path.exists(one) for one in copies):
        return [directory]
    return [str(one) for one in real.iterdir() if not any(is_within(c, str(one)) for c in copies)]


def _create_caches(projects: list[str]) -> None:
    """Create the caches, because Landlock can only allow a directory that exists."""
    with suppress(KeyError, OSError):  # the user has no name
        kernels = os.path.join(tempfile.gettempdir(), f"torchinductor_{getpass.getuser()}")
        os.environ.setdefault("TORCHINDUCTOR_CACHE_DIR", kernels)  # its default follows TMPDIR
    for variable, name in _NATIVE_CACHES.items():
        if not os.path.isdir(os.path.expanduser(f"~/.{name}")):
            os.environ.setdefault(variable, os.path.expanduser(f"~/.cache/{name}"))
    for path in cache_directories(projects).named:
        with suppress(OSError):
            os.makedirs(path, exist_ok=True)


def _package_directories(projects: list[str]) -> list[str]:
    """Return the directories of the installed packages, which need bytecode files."""
    packages = *site.getsitepackages(), site.getusersitepackages(), os.path.dirname(os.__file__)
    installed = (one for one in sys.path if os.path.basename(one) == "site-packages")
    paths = map(os.path.realpath, (*packages, *installed))
    return [path for path in paths if not any(is_within(one, path) for one in projects)]


def _discard_earlier_outputs(directory: Path, overlays: Path) -> None:
    """Delete the files that earlier workers have added, unless one of them is still running.

    The daemon has restored the files that they have changed.
    """
    is_first = not overlays.exists()
    overlays.mkdir(exist_ok=True)
    lock = os.open(overlays / "lock", os.O_RDWR | os.O_CREAT, 0o600)  # open until the process ends
    try:
        fcntl.lockf(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError:
        is_first = True
    if not is_first:
        for path in overlays.glob("*/"):
            shutil.rmtree(path, ignore_errors=True)
        _delete_others(directory, "", _sent_names(directory))
    with suppress(OSError):
        fcntl.lockf(lock, fcntl.LOCK_SH | fcntl.LOCK_NB)


def _sent_names(directory: Path) -> set[str]:
    """Return the names of a program's files and directories."""
    files = unpack(directory.with_name(_BUNDLE).read_bytes()).files
    names = set(files)
    if packed := files.get(MANIFEST_FILE):
        manifest = DataManifest.decode(packed)
        names.update(map(os.fsdecode, (*manifest.directories, *(f.path for f in manifest.files))))
    parents = names
    while parents := {os.path.dirname(name) for name in parents} - names:
        names |= parents
    return names


def _delete_others(directory: Path, prefix: str, names: set[str]) -> None:
    for entry in list(os.scandir(directory / prefix)):
        name = prefix + entry.name
        if not entry.is_dir(follow_symlinks=False):
            if name not in names:
                os.unlink(entry)
        elif name in names:
            _delete_others(directory, name + os.sep, names)
        else:
            shutil.rmtree(entry)
