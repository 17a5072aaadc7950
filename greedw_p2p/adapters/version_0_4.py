"""Adapters for a running script of version 0.4.0 that imports a framework after an upgrade.

Its process then imports ``hugging_face``, ``lightning_fit``, ``member_outputs`` or
``member_uploads`` from this package. The current adapters do not work with the modules that it has
loaded, so the framework runs as under ``python``. This module must import nothing from greedw.

A script of version 0.5.0 imports the first two names from ``frameworks``, and one of 0.6.0 imports
``hugging_face_adapter`` and ``lightning_adapter``.
"""

import sys
from types import ModuleType


def leave_unchanged(_session: object, _module: ModuleType) -> None:
    """Replace an adapter that only a job's members need."""


def note_local_training(_session: object, module: ModuleType) -> None:
    """Replace the adapter of a trainer."""
    sys.stderr.write(
        f"note: greedw was upgraded before this script imported {module.__name__}, so the cluster "
        "cannot compute the steps of its Trainer in this run\n"
    )
