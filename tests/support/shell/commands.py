"""Runs a command against a real daemon."""

from collections.abc import Callable
from typing import Any, Final

from greedw_daemon.harness.process import DaemonProcess

WAIT_S: Final = 90.0
Run = Callable[..., Any]


def command(
    greedw: Run, daemon: DaemonProcess, name: str, *arguments: object, code: int = 0
) -> Any:
    done = greedw(name, "--state-dir", daemon.state_dir, *arguments)
    assert done.code == code, done
    return done
