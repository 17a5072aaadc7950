"""Recognize a battery-powered machine, which is likely to sleep or to be carried away."""

from pathlib import Path
from typing import Final

_POWER_SUPPLIES: Final = Path("/sys/class/power_supply")


def has_battery(supplies: Path = _POWER_SUPPLIES) -> bool:
    """Return whether the machine has a battery of its own, even if it is plugged in.

    A UPS has the type ``UPS``, and the battery of a mouse or a keyboard has the scope ``Device``.
    """
    return any(
        _read(supply / "type") == b"Battery"
        and _read(supply / "scope") != b"Device"
        and _read(supply / "present") != b"0"
        for supply in supplies.glob("*")
    )


def _read(path: Path) -> bytes:
    try:
        return path.read_bytes().strip()
    except OSError:  # most attributes are optional
        return b""
