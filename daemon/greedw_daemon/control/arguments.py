"""Validation of the arguments of control calls."""

from typing import Any, cast

from greedw_p2p.errors import DaemonError, Exit


def integer_argument(arguments: dict[str, Any], name: str, default: int) -> int:
    """Return an integer argument of a call, or the default if it is absent.

    Raises:
        DaemonError: the argument is not an integer.
    """
    value = arguments.get(name, default)
    if not isinstance(value, int) or isinstance(value, bool):
        raise DaemonError(f"{name} must be an integer, not {value!r}", exit_code=Exit.WRONG_USAGE)
    return value


def string_list_argument(arguments: dict[str, Any], name: str) -> tuple[str, ...]:
    """Return a list argument of a call as strings; empty if it is absent.

    Raises:
        DaemonError: the argument is not a list.
    """
    value: object = arguments.get(name, [])
    if not isinstance(value, list):
        raise DaemonError(
            f"{name} must be a list of strings, not {value!r}", exit_code=Exit.WRONG_USAGE
        )
    return tuple(str(text) for text in cast("list[object]", value))
