"""Heuristic detection of files that hold credentials.

A false positive withholds a file of a data set, so only small files with a text format are judged
by the words in their name or by their content. ``tokenizer.json`` and ``key.jpg`` are data.
"""

import os
import re
from typing import Final

from greedw_p2p.limits import KIB

_TEXT_BYTES_MAX: Final = 64 * KIB
_TEXT_SUFFIXES: Final = frozenset(
    {"", ".cfg", ".conf", ".csv", ".ini", ".json", ".py", ".sh", ".toml", ".txt", ".yaml", ".yml"}
)

_PATH: Final = re.compile(
    r"""(^|/)(
        (secrets|credentials|\.(ssh|aws|azure|gnupg|kube|docker)|gcloud)/.*
        | [^/]*\.(pem|key|p12|pfx|jks|keystore|kdbx|ppk|ovpn|env|token|secret|tfvars|tfstate)
        | \.env\.[^/]* | id_(rsa|dsa|ecdsa|ed25519)[^/]*
        | [._]?(netrc|pgpass|pypirc|npmrc|htpasswd|git-credentials)
        | kaggle\.json | kubeconfig | rclone\.conf
    )\Z""",
    re.VERBOSE | re.IGNORECASE | re.DOTALL,
)

_TEXT_STEM: Final = re.compile(
    r"""(^|[\W_])(
        (secrets?|credentials?|creds|passwords?|passwd|service.?account)($|[\W_])
        | (api|access|auth|private|secret|wandb).?(keys?|tokens?)($|[\W_])
        | token$
    ) | ^keys?$""",
    re.VERBOSE | re.IGNORECASE,
)

_TEXT_CONTENT: Final = re.compile(
    rb"-----BEGIN [A-Z ]*PRIVATE KEY|hf_[A-Za-z]{34}\b|gh[opsu]_[A-Za-z0-9]{36}\b"
    rb"|github_pat_\w{40}|AKIA[A-Z0-9]{16}\b|sk-(proj|ant)-[\w-]{40}|xox[abp]-\d{8}"
)
"""Private keys, and the token formats of Hugging Face, GitHub, AWS, OpenAI, Anthropic and Slack."""


def is_credential(path: str, name: str, nbytes: int) -> bool:
    """Return whether a file probably holds a key, a token or a password.

    Args:
        path: the file's absolute path. A symbolic link is also judged by its target.
        name: the file's path relative to the program's directory.
        nbytes: the file's size.

    Raises:
        OSError: the file cannot be read.
    """
    names = (name, os.path.realpath(path)) if os.path.islink(path) else (name,)
    if any(map(_PATH.search, names)):
        return True
    if nbytes > _TEXT_BYTES_MAX:
        return False
    parts = [os.path.splitext(os.path.basename(one)) for one in names]
    stems = [stem for stem, suffix in parts if suffix.lower() in _TEXT_SUFFIXES]
    if not stems:
        return False
    if any(map(_TEXT_STEM.search, stems)):
        return True
    with open(path, "rb", buffering=0) as file:
        return _TEXT_CONTENT.search(file.read(_TEXT_BYTES_MAX)) is not None
