"""Removes secrets from text that users publish."""

import contextlib
import os
import re
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Final, Self

from greedw_cli.console import json_text
from greedw_cli.dashboard_address import SECRET_FILE
from greedw_daemon.cluster.state_dir import AUTHORITY_KEY, CLUSTER, INVITES, NODE_KEY
from greedw_p2p.compute.shipping.secret_values import masked_text

REMOVED: Final = "(removed)"

_TOKEN: Final = re.compile(r"\bgw[0-9]+(?:-?[0-9a-z]){40,}", re.IGNORECASE)
"""An invitation token, even one that is mistyped or comes from another greedw version."""

_FIELD: Final = re.compile(r'"(?:cluster|secret_hash|token_id)":\s*"([^"]+)"')
"""Secrets in ``cluster.json`` and ``invites.json``. If connections are not authenticated, the
cluster id is enough to connect."""


_KEY: Final = re.compile(
    r"-----BEGIN [A-Z ]*PRIVATE KEY-----.*?-----END [A-Z ]*KEY-----", re.DOTALL
)


class Redactor:
    """Replaces invitations, credentials, and the secrets of one state directory."""

    def __init__(self, secrets: frozenset[str]) -> None:
        self._secrets = sorted(secrets)

    @classmethod
    def of(cls, state_dir: Path) -> Self:
        """Collect the secrets of a state directory.

        Unreadable files are skipped: this process cannot have obtained their secrets either.
        """
        secrets: set[str] = set()
        for name in (CLUSTER, INVITES):
            try:
                secrets |= set(_FIELD.findall((state_dir / name).read_text(encoding="utf-8")))
            except OSError:
                continue
        with contextlib.suppress(OSError):
            secrets |= set((state_dir / SECRET_FILE).read_text(encoding="ascii").split())
        for name in (NODE_KEY, AUTHORITY_KEY):
            with contextlib.suppress(OSError):
                secrets |= set((state_dir / name).read_text(encoding="ascii").splitlines()[1:-1])
        return cls(frozenset(secrets))

    def __call__(self, text: str) -> str:
        """Return the text with all secrets replaced."""
        text = _KEY.sub(REMOVED, text)
        for secret in self._secrets:
            text = text.replace(secret, REMOVED)
        return masked_text(_TOKEN.sub(REMOVED, text))


def without_arguments(text: str, commands: Iterable[str]) -> str:
    """Reduce some commands to their first word, in plain text and in JSON."""
    for command in sorted(set(commands), key=len, reverse=True):
        program, _, arguments = command.partition(" ")
        for spell in (str, _in_json) if arguments else ():
            text = text.replace(spell(command), spell(f"{program} {REMOVED}"))
    return text


def _in_json(text: str) -> str:
    return json_text({"": text}).removeprefix('{"":"').removesuffix('"}')


_CREDENTIAL_NAME: Final = re.compile(r"TOKEN|SECRET|PASSW|CREDENTIAL|KEY", re.IGNORECASE)
_CREDENTIAL_CHARS_MIN: Final = 8
"""Shorter values are settings, as in ``TOKENIZERS_PARALLELISM=false``."""

_URL_LOGIN: Final = re.compile(r"(?<=://)[^/\s]+(?=@)")
_ANY_HOME: Final = r"(?:/[\w.-]+)*?/(?:home|Users)/[\w.@-]+|/root"


def without_personal_data(text: str, environment: Mapping[str, str]) -> str:
    """Replace an environment's credentials, and the home directories of this or another machine."""
    for name, value in environment.items():
        if _CREDENTIAL_NAME.search(name) and len(value) >= _CREDENTIAL_CHARS_MIN:
            text = text.replace(value, REMOVED)
    homes = (home.rstrip("/") for home in (environment.get("HOME", ""), os.path.expanduser("~")))
    pattern = "|".join([*map(re.escape, filter(None, homes)), _ANY_HOME])
    return re.sub(rf"(?<![\w.-])(?:{pattern})(?![\w-])", "~", _URL_LOGIN.sub(REMOVED, text))
