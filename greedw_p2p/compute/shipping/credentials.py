"""Finds the signs of a credential in a file. ``exclusions.py`` decides which of them count.

A false positive withholds a file of a data set, so only small text files are judged by the words in
their name. ``tokenizer.json`` and ``key.jpg`` are data, and ``add_token.py`` is source. A name
that data can have too, such as ``keys.txt`` or ``1.key``, is certain only if the file has a key.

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
from enum import Flag, auto
from functools import lru_cache
from itertools import islice
from pathlib import Path
from typing import Final

from greedw_p2p.compute.shipping.file_cache import FileCache
from greedw_p2p.compute.shipping.file_layout import is_translated
from greedw_p2p.limits import KIB, MIB, SOURCE_BYTES_MAX

_TEXT_BYTES_MAX: Final = 64 * KIB
_DOCUMENT_SEARCH_BYTES: Final = 64 * MIB
_DATA_SEARCH_BYTES: Final = 4 * MIB
_HEAD_BYTES: Final = 8 * KIB
"""The part of a large file that shows whether it is text. Python 3.14 would read 128 KiB."""

_SAMPLE_SEARCH_BYTES: Final = 16 * KIB
"""The least limits of other files, and of those with a number in their path."""

_SUFFIX_SEARCH_BYTES: Final = 128 * MIB
"""The budget of a project's files with one suffix, which takes about a second."""

_SETTING_LINE_BYTES_MAX: Final = 500
_SETTING_LINES_MAX: Final = 20_000
"""The slow search for assignments skips a notebook's images and the rest of a long log."""

SOURCE_SUFFIXES: Final = frozenset(
    {".c", ".cc", ".cpp", ".cu", ".h", ".ipynb", ".js", ".py", ".pyi", ".pyx", ".rs", ".sh"}
)
_DOCUMENT_SUFFIXES: Final = SOURCE_SUFFIXES | {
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

_CERTAIN_PATH: Final = re.compile(
    r"""^(secrets|credentials)/\D*\Z | (^|/)(
        (\.(ssh|aws|azure|gnupg|kube|docker)|gcloud)/.*
        | [^/]*\.(pem|p12|pfx|jks|keystore|kdbx|ppk|ovpn|env|secret|tfvars|tfstate)
        | \.env\.[^/]* | id_(rsa|dsa|ecdsa|ed25519)[^/]*
        | [._]?(netrc|pgpass|pypirc|npmrc|htpasswd|git-credentials)
        | kaggle\.json | kubeconfig | rclone\.conf
    )\Z""",
    re.VERBOSE | re.IGNORECASE | re.DOTALL,
)
_SECRET_DIRECTORY: Final = re.compile(r"(^|/)(secrets|credentials)/", re.IGNORECASE)
_KEY_SUFFIXES: Final = (".key", ".token")
"""Data sets use these too: for a class of documents, key phrases, musical keys and captions."""

_TEXT_STEM: Final = re.compile(
    r"""(^|[\W_])(
        (secrets?|credentials?|creds|passwords?|passwd|service.?account)($|[\W_])
        | (api|access|auth|private|secret|wandb).?(keys?|tokens?)($|[\W_])
        | token$
    ) | ^keys?$""",
    re.VERBOSE | re.IGNORECASE,
)

_ORDINARY_STEM: Final = re.compile(
    r"(?!.*(api|access|auth|bot|cred|hf|hub|passw|private|secret|wandb)).+[\W_]token|token|keys?",
    re.IGNORECASE,
)
"""Those of ``_TEXT_STEM`` that are ordinary names of source and data, such as ``next_token``."""

_CERTAIN_STEM: Final = re.compile(
    r"""(secrets|credentials|creds|passwords?|passwd|service.?account)
    | (api|access|auth|bot|hf|hub|private|secret|wandb).?(keys?|tokens?)""",
    re.VERBOSE,
)
_CERTAIN_STEM_BYTES_MAX: Final = 1 * KIB
"""A longer ``passwords.csv`` may be a data set."""

_NUMBERED: Final = re.compile(r"(^|/)\d|\d{3}")
_DATA_NAME: Final = re.compile(
    r"""(^|[\W_])(
        (meta)?data(sets?)? | labels? | annotations? | samples? | splits? | corpus | manifests?
        | vocab(ulary)? | dictionary | tokenizer | index | captions?
    )($|[\W\d_])""",
    re.VERBOSE | re.IGNORECASE,
)
_CONFIGURATION_NAME: Final = re.compile(
    r"(^|[\W_])(conf|configs?|configurations?|cfgs?|settings)($|[\W\d_])", re.IGNORECASE
)

_RANDOM_WORD: Final = re.compile(
    rb"(?<![A-Za-z\d])(?=(?:[A-Za-z]*\d){3})(?=\d*[A-Za-z])[A-Za-z\d]{16}"
)
_KEYS_MAX: Final = 4
"""More random words in one file are probably hashes or ids."""

_LIST: Final = re.compile(rb"(?:[^\w-]*+[\w-]++){10}")
"""Ten words without a random one are a list of names."""

_ONE_WORD: Final = re.compile(rb"\s*+(?![\[{])\S*+\s*+")
_PLACEHOLDER: Final = re.compile(rb"\s*(none|null|true|false|<\w+>)\s*", re.IGNORECASE)
"""MLflow stores each parameter, such as ``hub_token``, in a file with its name."""

# Separate patterns with literal prefixes are several times as fast as one alternation.
_SERVICE_TOKENS: Final = (
    re.compile(rb"hf_[A-Za-z]{34}\b"),
    re.compile(rb"gh[opsu]_[A-Za-z0-9]{36}\b"),
    re.compile(rb"github_pat_\w{40}"),
    re.compile(rb"sk-(proj|ant)-[\w-]{40}"),
    re.compile(rb"xox[abp]-\d{8}"),
)
_KEY_HEADER: Final = re.compile(rb"-----BEGIN [A-Z ]*PRIVATE KEY")
_LOOSE_AWS_KEY: Final = re.compile(rb"AKIA[A-Z0-9]{16}\b")
_AWS_KEY: Final = re.compile(rb"AKIA(?<![A-Z0-9+/]AKIA)(?=[A-Z]{0,15}\d)[A-Z0-9]{16}(?![\w+/])")
"""Proteins and Base64 contain ``AKIA`` too."""

_TOKENS: Final = (*_SERVICE_TOKENS, _KEY_HEADER, _LOOSE_AWS_KEY)
"""Private keys, and the token formats of Hugging Face, GitHub, AWS, OpenAI, Anthropic and Slack."""

_SMALL_FILE_TOKENS: Final = (*_SERVICE_TOKENS, _KEY_HEADER, _AWS_KEY)
_LARGE_FILE_TOKENS: Final = (
    *_SERVICE_TOKENS,
    re.compile(rb"(?s)-----BEGIN [A-Z ]*PRIVATE KEY.{5,40}?[A-Za-z0-9+/]{60}"),
    _AWS_KEY,
)
"""A corpus may quote a key's header."""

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

_KEY_VALUE: Final = re.compile(
    rb"^sk-[\w-]{16}|^\d{4,}:[\w-]{8}|^[\da-f]{8}(-[\da-f]{4}){3}-|" + _RANDOM_WORD.pattern
)
"""Distinguishes a key from an id such as ``clip_00001``."""

_NAME_START: Final = re.compile(rb"[\w-]*\Z")
_RECORDS_MIN: Final = 3
"""A name that has as many values in one file is a field of records, and no setting."""

_VARIABLE_LINE: Final = re.compile(rb"^(?:export )?[A-Z_]+ ?= ?\S+\s*$", re.MULTILINE)
"""A line of a ``.env`` file, which is no sample even in a file with the suffix of data."""

_URL_WITH_PASSWORD: Final = re.compile(rb"://[\w.-]+:[^\s/@${<]+@")

_VALUES: Final = (
    *(re.compile(rb"(%b[\w-]*)" % one.pattern) for one in (*_SERVICE_TOKENS, _AWS_KEY)),
    re.compile(rb"://[\w.%-]*:([^\s/@${<*]+)@"),
    re.compile(rb"://([\w-]{20,})@"),
    re.compile(rb"Bearer +([\w.+/=-]{16,})"),
    re.compile(rb"(?i)[?&](?:sig|[\w-]*signature)=([\w%+/=-]{16,})"),
)
"""The first group of each is a credential in any text."""

_SETTING_VALUE: Final = re.compile(_SECRET_SETTING.pattern, re.VERBOSE | re.IGNORECASE)
_KEY_WORD: Final = re.compile(rb"[\w.+/-]{16,}")


class Evidence(Flag):
    """The signs of a credential in a file."""

    NONE = 0
    RANDOM_ID = auto()
    """A field such as ``token`` has a value that may be a key or an id."""

    PASSWORD = auto()
    """Source or configuration gives a setting such as ``password`` any literal value."""

    RESEMBLANCE = auto()
    """The file has a credential's name, or something like a token, which data can have too."""

    CERTAIN = auto()


def may_hold_secret(name: str, content: bytes) -> bool:
    """Return whether source or configuration assigns a literal value to a password or a key.

    This test has more false positives than ``is_credential``, so it suits variables and unused
    source.
    """
    if _has_token(content) or _URL_WITH_PASSWORD.search(content):
        return True
    return any(
        (found["certain"] and not found["argument"]) or _RANDOM_VALUE.match(found["value"])
        for found in _literal_settings(name, content)
    )


def credential_values(name: str, content: bytes) -> set[bytes]:
    """Return the keys, tokens and passwords in a file, or in a text if ``name`` is empty."""
    values = {found[1] for pattern in _VALUES for found in pattern.finditer(content)}
    lines = (line for line in content.splitlines() if _SECRET_WORD.search(line.lower()))
    for found in (found for line in lines for found in _SETTING_VALUE.finditer(line)):
        value = re.split(rb"[&,;)\]}\\]", found["value"])[0]
        is_certain = found["certain"] and found["certain"].lower() != b"token"
        is_literal = found["quote"] or (name and not name.endswith(".py"))
        is_password = is_certain and is_literal and not found["argument"]
        if is_password or (_RANDOM_VALUE if is_certain else _KEY_VALUE).match(value):
            values.add(value)
    stem = os.path.splitext(os.path.basename(name))[0]
    if _is_credential_path(name) or _TEXT_STEM.search(stem):
        values.update(filter(_RANDOM_VALUE.match, _KEY_WORD.findall(content)))
    return {value for value in values if value.strip(b"*")}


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
    stem = os.path.basename(name).removesuffix(".py")
    if _is_credential_path(name) or _TEXT_STEM.search(stem):
        return may_hold_secret(name, content)
    return _has_token(content) or _assigns_key(name, content)


def has_credential_path(path: str, name: str) -> bool:
    """Return whether the name alone shows a credential. The path need not exist."""
    return any(map(_is_credential_path, _names_of(path, name)))


def _is_credential_path(name: str) -> bool:
    is_named = _CERTAIN_PATH.search(name) or _SECRET_DIRECTORY.search(name)
    return bool(is_named) or name.lower().endswith(_KEY_SUFFIXES)


def has_data_name(name: str) -> bool:
    """Return whether a path has a number like a sample's, or a word such as ``labels``."""
    directory, _, entry = name.rpartition(os.sep)
    return _has_data_word(directory) or _has_data_word(entry)


@lru_cache(maxsize=1024)
def _has_data_word(text: str) -> bool:
    return bool(_NUMBERED.search(text) or _DATA_NAME.search(text))


def is_source_or_configuration(name: str) -> bool:
    """Return whether a path has the suffix of source, or a word such as ``config``."""
    if name[name.rfind(".") :] in SOURCE_SUFFIXES:
        return True
    lower = name.lower()
    # This runs for each sample with an id, and the expression is the slower test.
    has_part = "conf" in lower or "cfg" in lower or "settings" in lower
    return has_part and bool(_CONFIGURATION_NAME.search(name))


def _names_of(path: str, name: str) -> tuple[str, ...]:
    return (name, os.path.realpath(path)) if os.path.islink(path) else (name,)


def is_credential(path: str, name: str, nbytes: int) -> bool:
    """Return whether a used file outside a data set probably is a credential; raises OSError."""
    return bool(find_evidence(path, name, nbytes) & (Evidence.CERTAIN | Evidence.RESEMBLANCE))


def find_evidence(path: str, name: str, nbytes: int) -> Evidence:
    """Return the signs that a file holds a key, a token or a password.

    Args:
        path: the file's absolute path. A symbolic link is also judged by its target.
        name: the file's path relative to the program's directory.
        nbytes: the file's size.

    Raises:
        OSError: the file cannot be read.
    """
    names = _names_of(path, name)
    if any(map(_CERTAIN_PATH.search, names)):
        return Evidence.CERTAIN
    suffix = os.path.splitext(name)[1].lower()
    has_settings = suffix == ".sh" or is_translated(name, nbytes)
    if nbytes > _TEXT_BYTES_MAX:
        if suffix not in _BINARY_SUFFIXES and _is_large_credential(
            path, name, suffix, nbytes, os.stat(path).st_ctime_ns
        ):
            return Evidence.CERTAIN
        found = Evidence.RESEMBLANCE if any(map(_is_credential_path, names)) else Evidence.NONE
        content = _read_start(path, min(nbytes, SOURCE_BYTES_MAX)) if has_settings else b""
    else:
        content = _read_start(path, _TEXT_BYTES_MAX)
        found = _content_evidence(name, suffix, content)
        for one in names:
            found |= _name_evidence(one, content)
    if has_settings and (b"://" in content or _SECRET_WORD.search(content.lower())):
        found |= _setting_evidence(name, content)
    return found


def _content_evidence(name: str, suffix: str, content: bytes) -> Evidence:
    """Search a small file for tokens and keys."""
    if suffix not in _TEXT_SUFFIXES and not _is_text(content):
        return Evidence.NONE
    if _has_token(content, _SMALL_FILE_TOKENS) or _has_key_setting(name, suffix, content):
        return Evidence.CERTAIN
    return Evidence.RESEMBLANCE if _has_token(content, (_LOOSE_AWS_KEY,)) else Evidence.NONE


def _name_evidence(name: str, content: bytes) -> Evidence:
    """Judge a small file whose name may be that of a credential."""
    stem, suffix = os.path.splitext(os.path.basename(name).lower())
    is_numbered = bool(_NUMBERED.search(name))
    is_secret_place = bool(_SECRET_DIRECTORY.search(name))
    if not (is_secret_place or suffix in _KEY_SUFFIXES or _TEXT_STEM.search(stem)):
        return Evidence.NONE
    if suffix not in _TEXT_SUFFIXES and not _is_text(content):
        if suffix in _KEY_SUFFIXES and not is_numbered:
            return Evidence.CERTAIN
        return Evidence.RESEMBLANCE if _is_credential_path(name) else Evidence.NONE
    keys = len(_RANDOM_WORD.findall(content))
    is_ordinary = _ORDINARY_STEM.fullmatch(stem) or not _TEXT_STEM.search(stem)
    if is_ordinary and not is_secret_place:
        if (keys == 1 and not is_numbered) or _assigns_key(name, content):
            return Evidence.CERTAIN
        is_like_key = keys or not (suffix in SOURCE_SUFFIXES or _LIST.match(content))
        return Evidence.RESEMBLANCE if is_like_key else Evidence.NONE
    is_word = _ONE_WORD.fullmatch(content)
    is_short = len(content) <= _CERTAIN_STEM_BYTES_MAX
    is_certain = (
        0 < keys <= _KEYS_MAX
        or (is_short and _CERTAIN_STEM.fullmatch(stem))
        or (not is_numbered and (is_word or (is_short and may_hold_secret(name, content))))
    )
    is_unset = _PLACEHOLDER.fullmatch(content)
    return Evidence.CERTAIN if is_certain and not is_unset else Evidence.RESEMBLANCE


def _setting_evidence(name: str, content: bytes) -> Evidence:
    """Judge the assignments in source, or in a file with the suffix of configuration."""
    if name.endswith((".py", ".sh")):
        if name.endswith(".py") and is_secret_module(name, content):
            return Evidence.CERTAIN
        return Evidence.PASSWORD if may_hold_secret(name, content) else Evidence.NONE
    is_json = name.endswith(".json")
    is_configuration = is_source_or_configuration(name)
    is_sample = not is_configuration and has_data_name(os.path.basename(name))
    password = Evidence.RANDOM_ID if is_sample else Evidence.PASSWORD
    found = password if _URL_WITH_PASSWORD.search(content) else Evidence.NONE
    # An unquoted value in JSON is a number, as in a vocabulary.
    literals = (one for one in _literal_settings(name, content) if one["quote"] or not is_json)
    settings = [(_setting_name(one), one) for one in literals if not one["argument"]]
    counts = Counter(key for key, _ in settings)
    for key, setting in settings:
        is_field = counts[key] >= _RECORDS_MIN and not is_configuration
        is_key = _KEY_VALUE.search(setting["value"])
        if setting["certain"] in {None, b"token"} and not key.endswith((b"_pass", b"_pwd")):
            if is_key and not is_field:
                found |= Evidence.RANDOM_ID
        elif is_json and is_field:
            found |= Evidence.RANDOM_ID
        elif is_key and not is_sample:
            return Evidence.CERTAIN
        elif setting["certain"] or _RANDOM_VALUE.match(setting["value"]):
            found |= password
    return found


def _setting_name(setting: re.Match[bytes]) -> bytes:
    """Return the whole name of a setting, of which ``_SECRET_SETTING`` matches only the end."""
    start = _NAME_START.search(setting.string, max(setting.start() - 32, 0), setting.start())
    end = re.split(rb"[^\w-]", setting[0], maxsplit=1)[0]
    return start[0] + end if start else end


@lru_cache(maxsize=256)
def _is_large_credential(path: str, name: str, suffix: str, nbytes: int, _changed_ns: int) -> bool:
    """Search each version of a file once, although a rank's access is checked for every chunk."""
    if suffix in _DOCUMENT_SUFFIXES or name.lower().endswith("config.json"):
        content = _read_text_ends(path, nbytes, _DOCUMENT_SEARCH_BYTES)
        lines = (one for one in io.BytesIO(content) if len(one) <= _SETTING_LINE_BYTES_MAX)
        settings = b"".join(islice(lines, _SETTING_LINES_MAX))
        return _has_token(content, _LARGE_FILE_TOKENS) or _has_key_setting(name, suffix, settings)
    least = _SAMPLE_SEARCH_BYTES if re.search(r"\d", name) else _DATA_SEARCH_BYTES
    limit = min(
        max(_SUFFIX_SEARCH_BYTES // _similar_files(path, name), least), _DOCUMENT_SEARCH_BYTES
    )
    return _has_token(_read_text_ends(path, nbytes, limit), _LARGE_FILE_TOKENS)


def _similar_files(path: str, name: str) -> int:
    """Estimate the project's files with this suffix, as if neighboring directories were alike."""
    count = 1
    kind = os.path.splitext(path)[1]
    for _ in range(name.lstrip(os.sep).count(os.sep) + 1):
        path = os.path.dirname(path)
        count *= max(entry_counts(path)[kind], 1)
        kind = os.sep
    return count


@lru_cache(maxsize=1024)
def entry_counts(directory: str) -> Counter[str]:
    """Count files by suffix, and directories as a slash. A run must not record the listing."""
    with suppress(OSError), posix.scandir(directory) as entries:
        return Counter(os.sep if one.is_dir() else os.path.splitext(one.name)[1] for one in entries)
    return Counter()


def _read_start(path: str, nbytes: int) -> bytes:
    with open(path, "rb", buffering=0) as file:
        return file.read(nbytes)


def _read_text_ends(path: str, nbytes: int, limit: int) -> bytes:
    """Return up to ``limit`` bytes from a file's start and end; empty if it is binary."""
    with open(path, "rb", buffering=_HEAD_BYTES) as file:
        if not _is_text(file.read(_HEAD_BYTES)):
            return b""
        file.seek(0)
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
    """``find_evidence`` without reading the files that an earlier run has read."""

    def __init__(self, project: str) -> None:
        # Another release may have other rules.
        rules = hashlib.sha256(Path(__file__).read_bytes()).hexdigest()
        self._results: Final = FileCache(f"credentials {rules}", project)

    def find_evidence(self, path: str, name: str, status: os.stat_result) -> Evidence:
        """Return the signs of a credential in a file; raises OSError."""
        if (stored := self._results.get(name, status)) is not None:
            return Evidence(stored[0]) if stored else Evidence.NONE
        found = find_evidence(path, name, status.st_size)
        self._results.put(name, status, bytes([found.value]) if found else b"")
        return found

    def close(self) -> None:
        """Save the new results."""
        self._results.close()


def _is_text(content: bytes) -> bool:
    return bool(content) and b"\0" not in content
