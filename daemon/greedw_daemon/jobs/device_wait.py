"""The wait of a worker or a rank for its node's device."""

import asyncio
from collections.abc import Callable
from typing import Final

from greedw_p2p.cluster.device_access.owner import DeviceOwner
from greedw_p2p.ids import JobId

_POLL_S: Final = 0.5


async def wait_for_device(owner: DeviceOwner, user: JobId, report: Callable[[JobId], None]) -> None:
    """Wait for the device, and repeatedly report the whole run that has it."""
    while (run := owner.claim(user)) is not None:
        report(run)
        await asyncio.sleep(_POLL_S)
