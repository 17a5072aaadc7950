"""The shell's variables that a command takes to other machines, found without running it."""

import os
import re
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from greedw_p2p.compute.shipping.bundle import Bundle
from greedw_p2p.compute.shipping.launch import (
    LaunchSettings,
    is_secret_variable,
    portable_variables,
    referenced_variables,
)
from greedw_p2p.compute.shipping.start_variables import encode_start_variables
from greedw_p2p.errors import DaemonError
from greedw_p2p.scripts.libraries.pytorch_variables import PYTORCH_SWITCHES

_SUBSTITUTION: Final = re.compile(r"\$\{?(?:oc\.env:)?(\w+)")
"""A variable in a shell script, or in a configuration file of Hydra."""

_FRAMEWORKS: Final = ("ACCELERATE_", "FSDP_", "LT_", "PL_", "KERAS_")
"""The prefixes of the variables that configure Accelerate, Fabric, Lightning and Keras."""


def command_launch(
    source: Bundle,
    texts: Iterable[bytes],
    root: Path,
    words: Sequence[str],
    given: Iterable[str],
    *,
    is_new_process: bool = False,
) -> LaunchSettings:
    """Return the settings with the variables of ``--env``, and those that the command may read.

    ``texts`` are its shell scripts and configuration files.

    Raises:
        DaemonError: a given variable cannot be sent.
    """
    searched = *words, *map(os.fsdecode, texts)
    names = {name for text in searched for name in _SUBSTITUTION.findall(text)}
    names.update(referenced_variables(source), PYTORCH_SWITCHES)
    referenced = sorted(n for n in os.environ if n in names or n.startswith(_FRAMEWORKS))
    inherited = portable_variables({name: os.environ[name] for name in referenced})
    try:
        sent = *inherited, *given
        launch = LaunchSettings.create(source, root, words, sent, is_new_process=is_new_process)
    except ValueError as error:
        raise DaemonError(f"--env: {error}") from error
    withheld = tuple(name for name in referenced if name not in launch.variables)
    variables = encode_start_variables(os.environ) | launch.variables
    return replace(launch, variables=variables, referenced_variables=withheld)


def withheld_credentials(launch: LaunchSettings) -> list[str]:
    """Return this shell's credentials that the command reads, but that are not sent."""
    referenced = launch.inherited_variables(os.environ)
    return [name for name in referenced if is_secret_variable(name, os.environ[name])]
