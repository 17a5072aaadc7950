"""Sorts the hidden entries of a home directory into caches, settings and possible results.

An *inner* path is relative to the home directory. Names and sizes are the main evidence.

All functions block.
"""

import os
import re
from contextlib import suppress
from pathlib import Path
from typing import Final

from greedw_p2p.compute.shipping.credentials import has_credential_path, is_credential
from greedw_p2p.compute.shipping.launch import is_secret_variable
from greedw_p2p.limits import KIB

GENERAL_DIRECTORIES: Final = (".local/share", ".local/state", ".local", ".config")
"""These have an entry for each program."""

_DOWNLOADS: Final = frozenset(
    {"nltk_data", "scikit_learn_data", "seaborn-data", "tensorflow_datasets", "gensim-data"}
    | {"stanza_resources", "mne_data", "nilearn_data", "statsmodels_data", "torch_extensions"}
)
"""The caches that libraries create in a home directory under a visible name."""

_CACHE: Final = re.compile(
    r"""\..*cache | \.local/(bin|lib|lib64)(/|\Z) | \.(
        (py)?torch | keras | triton | nv | cupy | conda | mujoco | mxnet | paddle\w* | fastai | dgl
        | d4rl | minari | medmnist | flair | deepface | insightface | EasyOCR | data(sets)?
    )(/|\Z)""",
    re.VERBOSE | re.IGNORECASE,
)
_SETTING: Final = re.compile(
    r"""\.(
        config | git[^/]* | greedw[^/]* | v?env[^/]* | [^/]*(rc|profile|history) | bash_\w+ | zsh\w+
        | zlog\w+ | x(init|session)\w* | vim | vscode[^/]* | emacs[^/]* | jupyter | ipython | pip
        | kaggle | huggingface | wandb | comet[^/]* | clearml[^/]* | databrickscfg | boto | s3cfg
        | modal\.toml | local/share/(applications|keyrings|python_keyring|systemd)
    )(/|\Z)""",
    re.VERBOSE | re.IGNORECASE,
)

SMALL_BYTES_MAX: Final = 256 * KIB
_SMALL_ENTRIES_MAX: Final = 64
"""A larger entry is a download or a program, and no setting."""

CREDENTIAL_DEPTH_MAX: Final = 4
"""Deeper files belong to packages and data sets, whose examples may look like credentials."""

_SECRET_CHARS_MIN: Final = 8


def belongs_to_tools(inner: str) -> bool:
    """Return whether a path is hidden, or in a library's visible cache."""
    return inner.startswith(".") or is_cache(inner)


def is_cache(inner: str) -> bool:
    """Return whether all runs on a host share a path, whatever its size."""
    return inner.partition(os.sep)[0] in _DOWNLOADS or bool(_CACHE.match(inner))


def may_be_result(inner: str) -> bool:
    """Return whether a path may take effect at home. A host must not change the user's settings."""
    return may_be_staged(inner) and not _SETTING.match(inner)


def is_setting(inner: str) -> bool:
    """Return whether a path may leave the host, but must stay staged."""
    return may_be_staged(inner) and not may_be_result(inner)


def may_be_staged(inner: str) -> bool:
    """Return whether a path may leave the host."""
    is_general = inner.rstrip(os.sep) in GENERAL_DIRECTORIES
    return not inner.startswith(".") or not (
        is_general or is_cache(inner) or is_for_credentials(inner)
    )


def hidden_part(path: str) -> str:
    """Return a path from its first hidden name on, as an inner path; empty if it has none."""
    return path[path.index("/.") + 1 :] if "/." in path else ""


def is_for_credentials(inner: str) -> bool:
    """Return whether a file or a directory has a name such as ``.netrc`` or ``.aws``."""
    return any(has_credential_path("", one) for one in (inner, os.path.join(inner, "")))


def entry_of(inner: str) -> str:
    """Return the entry of one program that contains a path, such as ``.config/tool``."""
    prefixes = (f"{one}/" for one in GENERAL_DIRECTORIES)
    general = next(filter(inner.startswith, prefixes), "")
    return general + inner.removeprefix(general).partition(os.sep)[0]


def is_small(path: str) -> bool:
    """Return whether a file or a directory has the size of a setting; raises OSError."""
    if not os.path.isdir(path):
        return os.path.getsize(path) <= SMALL_BYTES_MAX
    pending, count, nbytes = [path], 0, 0
    while pending:
        with os.scandir(pending.pop()) as entries:
            for entry in entries:
                count += 1
                if entry.is_dir(follow_symlinks=False):
                    pending.append(entry.path)
                else:
                    nbytes += entry.stat(follow_symlinks=False).st_size
                if count > _SMALL_ENTRIES_MAX or nbytes > SMALL_BYTES_MAX:
                    return False
    return True


def holds_credential(path: str, inner: str) -> bool:
    """Return whether a file looks like a credential, or has one of this process's variables."""
    if inner.count(os.sep) >= CREDENTIAL_DEPTH_MAX or os.path.islink(path):
        return False
    with suppress(OSError):
        if os.path.isfile(path) and is_small(path):
            content = Path(path).read_bytes()
            if is_credential(path, inner, len(content)):
                return True
            return any(
                is_secret_variable(name, value)
                for name, value in os.environ.items()
                if len(value) >= _SECRET_CHARS_MIN and os.fsencode(value) in content
            )
    return False
