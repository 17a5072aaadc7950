import asyncio
import signal
import socket
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from greedw_daemon.process.shutdown import Shutdown, wait_extending_timeout
from greedw_daemon.system.notify import Notifier


def test_signal_cancels_a_restart_and_a_second_signal_forces_shutdown() -> None:
    shutdown = Shutdown()
    shutdown.restart()
    shutdown._handle_signal(signal.SIGTERM)
    assert (shutdown.is_requested, shutdown.restarts, shutdown.forced.is_set()) == (
        True,
        False,
        False,
    )
    shutdown._handle_signal(signal.SIGTERM)
    assert shutdown.forced.is_set()


def test_second_signal_ends_the_wait_for_the_leave() -> None:
    shutdown = Shutdown()

    async def leave_forever(*_: object) -> None:
        shutdown._handle_signal(signal.SIGTERM)
        await asyncio.Event().wait()

    async def main() -> None:
        runtime: Any = SimpleNamespace(ended=asyncio.Future(), leave=leave_forever)
        shutdown._handle_signal(signal.SIGTERM)
        await asyncio.wait_for(shutdown.leave_gracefully(runtime, Notifier({})), 30)

    asyncio.run(main())


@pytest.mark.parametrize(
    ("limit_s", "expected"), [(60, [b"EXTEND_TIMEOUT_USEC=40000000"]), (0, [])]
)
def test_stop_timeout_is_extended_only_within_the_limit(
    tmp_path: Path, limit_s: float, expected: list[bytes]
) -> None:
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
        manager.bind(str(tmp_path / "notify"))
        manager.settimeout(30)
        notifier = Notifier({"NOTIFY_SOCKET": str(tmp_path / "notify")})

        async def step() -> None:
            notifier.stopping()

        asyncio.run(wait_extending_timeout(step(), notifier, limit_s))
        notifier.close()
        assert list(iter(lambda: manager.recv(4096), b"STOPPING=1")) == expected
