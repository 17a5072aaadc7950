"""Removes a job's credentials from its worker's output and error texts."""

from collections.abc import Iterable
from typing import Any, Final, TypeVar, cast

import msgspec

_TEXT_FIELDS: Final = frozenset(
    {"message", "hint", "detail", "error", "fault", "warning", "warnings", "description", "subject"}
)
"""The fields of reports that users read. Other strings, such as metric names, must stay exact."""

_T = TypeVar("_T")


class CredentialMask:
    """Replaces each credential by as many asterisks, so that texts stay within their limits."""

    def __init__(self) -> None:
        self._values: list[bytes] = []
        self._held = b""

    def add(self, variables: Iterable[tuple[str, bytes]]) -> None:
        """Mask the values of these variables from now on."""
        self.add_values(value for _, value in variables)

    def add_values(self, values: Iterable[bytes]) -> None:
        """Mask these values from now on."""
        self._values = sorted({*self._values, *filter(None, values)}, key=len, reverse=True)

    def output(self, data: bytes) -> bytes:
        """Mask the next part of a stream. The possible start of a value waits for the next part."""
        data = self._masked(self._held + data)
        sizes = (n for v in self._values for n in range(1, len(v)) if data.endswith(v[:n]))
        end = len(data) - max(sizes, default=0)
        self._held = data[end:]
        return data[:end]

    def rest(self) -> bytes:
        """Return the end of a stream, which has not become a value."""
        return self._held

    def report(self, report: _T, packet: bytes) -> _T:
        """Mask the texts of a report that was decoded from ``packet``."""
        if any(value in packet for value in self._values):
            report = self._masked_part(report, "")
        return report

    def _masked(self, data: bytes) -> bytes:
        for value in self._values:
            data = data.replace(value, b"*" * len(value.decode(errors="replace")))
        return data

    def _masked_part(self, part: Any, field: str) -> Any:  # noqa: ANN401
        if isinstance(part, msgspec.Struct):
            fields = msgspec.structs.asdict(part).items()
            return msgspec.structs.replace(part, **{n: self._masked_part(v, n) for n, v in fields})
        if type(part) is tuple:
            return tuple(self._masked_part(one, field) for one in cast("tuple[object, ...]", part))
        if isinstance(part, str) and field in _TEXT_FIELDS:
            return self._masked(part.encode()).decode(errors="replace")
        return part
