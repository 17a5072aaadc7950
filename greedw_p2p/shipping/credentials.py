"""Heuristic detection of files that hold credentials.

A false positive withholds a file of a data set, so only small text files are judged by the words in
their name. ``tokenizer.json`` and ``key.jpg`` are data, and ``add_token.py`` is source.

A large text file is judged by its content. The search must not slow down a data set, so beyond a
limit it reads only a file's start and end. Notebooks, logs, source and configuration have the
highest limit. Other files share a budget with the files like them, so only samples get a low one.
"""

import hashlib
import io
import os
import posix
import re
from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from functools import lru_cache
from itertools import islice
from pathlib import Path
from typing import Final

from greedw_p2p.limits import KIB, MIB
from greedw_p2p.shipping.file_cache import FileCache

_TEXT_BYTES_MAX: Final = 64 * KIB
_DOCUMENT_SEARCH_BYTES: Final = 64 * MIB
_DATA_SEARCH_BYTES: Final = 4 * MIB
_SAMPLE_SEARCH_BYTES: Final = 16 * KIB
"""The least limits of other files, and of those with a number in their path."""

_SUFFIX_SEARCH_BYTES: Final = 128 * MIB
"""The budget of a project's files with one suffix, which takes about a second."""

_SETTING_LINE_BYTES_MAX: Final = 500
_SETTING_LINES_MAX: Final = 20_000
"""The slow search for assignments skips a notebook's images and the rest of a long log."""

_SOURCE_SUFFIXES: Final = frozenset(
    {".c", ".cc", ".cpp", ".cu", ".h", ".ipynb", ".js", ".py", ".pyi", ".pyx", ".rs", ".sh"}
)
_DOCUMENT_SUFFIXES: Final = _SOURCE_SUFFIXES | {
    ".bak", ".cfg", ".conf", ".err", ".ini", ".log", ".md", ".out", ".properties", ".rst", ".toml",
    ".yaml", ".yml",
}  # fmt: skip
_BINARY_SUFFIXES: Final = frozenset({
    ".arrow", ".dcm", ".flac", ".gz", ".h5", ".jpeg", ".jpg", ".mp3", ".mp4", ".npy", ".npz",
    ".ogg", ".parquet", ".png", ".pt", ".safetensors", ".tar", ".tif", ".tiff", ".wav", ".webp",
})  # fmt: skip
"""Large files with these suffixes are not opened."""

_TEXT_SUFFIXES: Final = frozenset(
    {"", ".cfg", ".conf", ".csv", ".ini", ".json", ".py", ".sh", ".toml", ".txt", ".yaml", ".yml"}
)
"""A file with any other suffix is text if it has content without a zero byte."""

_DATA_SUFFIXES: Final = frozenset({"", ".csv", ".json", ".jsonl", ".py", ".sh", ".tsv", ".txt"})
"""Samples and source often assign a value to a word such as ``key``, which is no credential."""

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

_CODE_STEM: Final = re.compile(
    r"(?!.*(api|access|auth|bot|cred|hf|hub|passw|private|secret|wandb)).+[\W_]token|token|keys?",
    re.IGNORECASE,
)
"""Those of ``_TEXT_STEM`` that are ordinary names of source files, such as ``next_token``."""

_RANDOM_WORD: Final = re.compile(rb"\b(?=(?:[A-Za-z]*\d){3})(?=\d*[A-Za-z])[A-Za-z\d]{16}")

# Separate patterns with literal prefixes are several times as fast as one alternation.
_SERVICE_TOKENS: Final = (
    re.compile(rb"hf_[A-Za-z]{34}\b"),
    re.compile(rb"gh[opsu]_[A-Za-z0-9]{36}\b"),
    re.compile(rb"github_pat_\w{40}"),
    re.compile(rb"sk-(proj|ant)-[\w-]{40}"),
    re.compile(rb"xox[abp]-\d{8}"),
)
_TOKENS: Final = (
    *_SERVICE_TOKENS,
    re.compile(rb"-----BEGIN [A-Z ]*PRIVATE KEY"),
    re.compile(rb"AKIA[A-Z0-9]{16}\b"),
)
"""Private keys, and the token formats of Hugging Face, GitHub, AWS, OpenAI, Anthropic and Slack."""

_CERTAIN_TOKENS: Final = (
    *_SERVICE_TOKENS,
    re.compile(rb"(?s)-----BEGIN [A-Z ]*PRIVATE KEY.{5,40}?[A-Za-z0-9+/]{60}"),
    re.compile(rb"AKIA(?<![A-Z0-9+/]AKIA)(?=[A-Z]{0,15}\d)[A-Z0-9]{16}(?![\w+/])"),
)
"""For large files. A corpus may quote a key's header, and proteins and Base64 contain ``AKIA``."""

_SECRET_WORD: Final = re.compile(rb"pass|pwd|secret|key|token")
_SECRET_SETTING: Final = re.compile(
    rb"""(?: (?P<certain> password | passwd | secret | (?<![\w-])token
            | (api|access|kaggle|private|secret|wandb)[_-]?key
            | (api|access|auth|bot|github|hf|hub|refresh)[_-]?token
        ) | key | token | _pass | _pwd
    ) (?: ["']?\]? (?:[ \t]*:[ \t]*(?:str|final|optional)[^=]*)? [ \t]*[:=] | (?P<argument>["'],) )
    [ \t]* (?P<quote>["']?) (?![$<{%\[=]) (?P<value>[^\s"']{6,})""",
    re.VERBOSE,
)
_RANDOM_VALUE: Final = re.compile(rb"sk-[\w-]{16}|(?=.*\d.*\d)[\w:+/=.-]{10}")
"""Distinguishes a key from the value of a setting such as ``label_key`` or ``eos_token``."""

_VARIABLE_LINE: Final = re.compile(rb"^(?:export )?[A-Z_]+ ?= ?\S+\s*$", re.MULTILINE)
"""A line of a ``.env`` file, which is no sample even in a file with the suffix of data."""

_URL_WITH_PASSWORD: Final = re.compile(rb"://[\w.-]+:[^\s/@${<]+@")


def may_hold_secret(name: str, content: bytes) -> bool:
    """Return whether source or configuration assigns a literal value to a password or a key.

    This test has more false positives than ``is_credential``, so it suits only unused files.
    """
    if _has_token(content) or _URL_WITH_PASSWORD.search(content):
        return True
    return any(
        (found["certain"] and not found["argument"]) or _RANDOM_VALUE.match(found["value"])
        for found in _literal_settings(name, content)
    )


def _assigns_key(name: str, content: bytes) -> bool:
    """Return whether a password or a key gets a random value. Data often has ids named token."""
    return any(
        found["certain"] not in {None, b"token"} and _RANDOM_VALUE.match(found["value"])
        for found in _literal_settings(name, content)
    )


def _literal_settings(name: str, content: bytes) -> Iterator[re.Match[bytes]]:
    lines = (line for line in content.lower().splitlines() if _SECRET_WORD.search(line))
    settings = (found for line in lines for found in _SECRET_SETTING.finditer(line))
    return (found for found in settings if found["quote"] or not name.endswith(".py"))


def _has_token(content: bytes, patterns: tuple[re.Pattern[bytes], ...] = _TOKENS) -> bool:
    """Return whether a text has a key or token that is not a placeholder such as ``hf_xxx...``."""
    tokens = (found[0].lower() for pattern in patterns for found in pattern.finditer(content))
    return any(not token.endswith((b"x" * 8, b"example")) for token in tokens)


def is_secret_module(name: str, content: bytes) -> bool:
    """Return whether an imported module holds credentials. A name like ``keys.py`` is no proof."""
    is_named = _PATH.search(name) or _TEXT_STEM.search(os.path.basename(name).removesuffix(".py"))
    if is_named:
        return may_hold_secret(name, content)
    return _has_token(content) or _assigns_key(name, content)


def has_credential_path(path: str, name: str) -> bool:
    """Return whether the name alone shows a credential. The path need not exist."""
    return any(map(_PATH.search, _names_of(path, name)))


def _names_of(path: str, name: str) -> tuple[str, ...]:
    return (name, os.path.realpath(path)) if os.path.islink(path) else (name,)


def is_credential(path: str, name: str, nbytes: int) -> bool:
    """Return whether a file probably holds a key, a token or a password.

    Args:
        path: the file's absolute path. A symbolic link is also judged by its target.
        name: the file's path relative to the program's directory.
        nbytes: the file's size.

    Raises:
        OSError: the file cannot be read.
    """
    names = _names_of(path, name)
    if any(map(_PATH.search, names)):
        return True
    suffix = os.path.splitext(name)[1].lower()
    if nbytes > _TEXT_BYTES_MAX:
        return suffix not in _BINARY_SUFFIXES and _is_large_credential(
            path, name, suffix, nbytes, os.stat(path).st_ctime_ns
        )
    parts = [os.path.splitext(os.path.basename(one).lower()) for one in names]
    named = [(stem, ending) for stem, ending in parts if _TEXT_STEM.search(stem)]
    is_code = all(end in _SOURCE_SUFFIXES and _CODE_STEM.fullmatch(stem) for stem, end in named)
    if not is_code and any(ending in _TEXT_SUFFIXES for _, ending in named):
        return True
    with open(path, "rb", buffering=0) as file:
        content = file.read(_TEXT_BYTES_MAX)
    if suffix not in _TEXT_SUFFIXES and not _is_text(content):
        return False
    if named and (not is_code or _assigns_key(name, content) or _RANDOM_WORD.search(content)):
        return True
    return _has_token(content) or _has_key_setting(name, suffix, content)


@lru_cache(maxsize=256)
def _is_large_credential(path: str, name: str, suffix: str, nbytes: int, _changed_ns: int) -> bool:
    """Search each version of a file once, although a rank's access is checked for every chunk."""
    if suffix in _DOCUMENT_SUFFIXES or name.lower().endswith("config.json"):
        content = _read_text_ends(path, nbytes, _DOCUMENT_SEARCH_BYTES)
        lines = (one for one in io.BytesIO(content) if len(one) <= _SETTING_LINE_BYTES_MAX)
        settings = b"".join(islice(lines, _SETTING_LINES_MAX))
        return _has_token(content, _CERTAIN_TOKENS) or _has_key_setting(name, suffix, settings)
    least = _SAMPLE_SEARCH_BYTES if re.search(r"\d", name) else _DATA_SEARCH_BYTES
    limit = min(
        max(_SUFFIX_SEARCH_BYTES // _similar_files(path, name), least), _DOCUMENT_SEARCH_BYTES
    )
    return _has_token(_read_text_ends(path, nbytes, limit), _CERTAIN_TOKENS)


def _similar_files(path: str, name: str) -> int:
    """Estimate the project's files with this suffix, as if neighboring directories were alike."""
    count = 1
    kind = os.path.splitext(path)[1]
    for directory in Path(path).parents[: name.count(os.sep) + 1]:
        count *= max(_entry_counts(directory)[kind], 1)
        kind = os.sep
    return count


@lru_cache(maxsize=1024)
def _entry_counts(directory: Path) -> Counter[str]:
    """Count files by suffix, and directories as a slash. A run must not record the listing."""
    with suppress(OSError), posix.scandir(directory) as entries:
        return Counter(os.sep if one.is_dir() else os.path.splitext(one.name)[1] for one in entries)
    return Counter()


def _read_text_ends(path: str, nbytes: int, limit: int) -> bytes:
    """Return up to ``limit`` bytes from a file's start and end; empty if it is binary."""
    with open(path, "rb") as file:
        if not _is_text(file.peek()):
            return b""
        if nbytes <= limit:
            return file.read(limit)
        start = file.read(limit // 2)
        file.seek(nbytes - limit // 2)
        return b"\n".join((start, file.read(limit // 2)))


def _has_key_setting(name: str, suffix: str, content: bytes) -> bool:
    """Return ``_assigns_key`` for the lines that are settings in this type of file."""
    if suffix in {".py", ".sh"}:
        return False
    if suffix == ".ipynb":
        content = content.replace(b'\\"', b'"')
    elif suffix in _DATA_SUFFIXES and not name.lower().endswith("config.json"):
        content = b"\n".join(_VARIABLE_LINE.findall(content))
    return _assigns_key(name, content)


class CredentialCheck:
    """``is_credential`` without reading the files that have passed it in an earlier run."""

    def __init__(self, project: str) -> None:
        # Another release may have other rules.
        rules = hashlib.sha256(Path(__file__).read_bytes()).hexdigest()
        self._passed: Final = FileCache(f"credentials {rules}", project)

    def is_credential(self, path: str, name: str, status: os.stat_result) -> bool:
        """Return whether a file probably holds a credential; raises OSError."""
        if self._passed.get(name, status) is not None:
            return False
        if is_credential(path, name, status.st_size):
            return True
        self._passed.put(name, status, b"")
        return False

    def close(self) -> None:
        """Save the new results."""
        self._passed.close()


def _is_text(content: bytes) -> bool:
    return bool(content) and b"\0" not in content
