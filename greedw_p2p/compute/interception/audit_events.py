"""One audit hook for several handlers.

Python calls each audit hook for every event, even for a call of ``id``. That call costs more than
any test within the hook, and a hook cannot be removed.
"""

import sys
from collections.abc import Callable
from typing import Any, Final

AuditHandler = Callable[[tuple[Any, ...]], None]

_HANDLERS: Final[dict[str, list[AuditHandler]]] = {}


def on_audit_event(event: str, handler: AuditHandler) -> None:
    """Call a function with the arguments of each such event, for the rest of the process."""
    if not _HANDLERS:
        sys.addaudithook(_dispatch)
    _HANDLERS.setdefault(event, []).append(handler)


def _dispatch(event: str, arguments: tuple[Any, ...]) -> None:
    if event in _HANDLERS:
        for handler in _HANDLERS[event]:
            handler(arguments)
