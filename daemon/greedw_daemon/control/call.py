"""The base class of control calls, their JSON form, and their dispatch to handlers."""

from collections.abc import Awaitable, Callable, Iterable, Mapping
from dataclasses import dataclass
from typing import Any, ClassVar, Final, Generic, Self, TypeVar, cast, get_args

import msgspec

from greedw_p2p.errors import DaemonError, Exit

SCHEMA: Final = 1

ReplyT_co = TypeVar("ReplyT_co", bound=msgspec.Struct, covariant=True)
ReplyT = TypeVar("ReplyT", bound=msgspec.Struct)


class Call(msgspec.Struct, Generic[ReplyT_co], frozen=True):
    """A request to the local daemon. Its fields are the arguments; the type parameter is the reply.

    During an upgrade, commands and running scripts call a daemon of another release. Names and JSON
    keys therefore never change, and a new field of a request or a reply needs a default.
    """

    NAME: ClassVar[str]
    WAIT_REASON: ClassVar[str] = "greedwd has not responded yet: it or this machine is busy"
    """The text that a command prints if the reply is slow; nothing if it is empty."""

    SUBMITS_JOB: ClassVar[bool] = False
    """Whether the reply confirms that a new job is in the log. Until then, the job may be lost."""

    CANCELS_ON_DISCONNECT: ClassVar[bool] = False
    SENDS_KEEPALIVES: ClassVar[bool] = False
    """Whether the call may outlast the client's timeout, as it may wait for a state transfer."""

    def arguments(self) -> dict[str, Any]:
        """Return the arguments as JSON values."""
        return dict(msgspec.to_builtins(self))

    @classmethod
    def parse(cls, arguments: dict[str, Any]) -> Self:
        """Validate a client's arguments; raises DaemonError (exit 2)."""
        try:
            return msgspec.convert(arguments, cls)
        except (msgspec.ValidationError, UnicodeEncodeError) as error:
            raise DaemonError(f"{cls.NAME}: {error}", exit_code=Exit.WRONG_USAGE) from error

    @classmethod
    def parse_reply(cls, result: Mapping[str, Any]) -> ReplyT_co:
        """Validate a daemon's reply; raises DaemonError (exit 6)."""
        reply_type = get_args(vars(cls)["__orig_bases__"][0])[-1]
        try:
            return cast("ReplyT_co", msgspec.convert(result, reply_type, strict=False))
        except msgspec.ValidationError as error:
            raise DaemonError(
                f"the daemon's response is not what this version of greedw expects ({error})",
                hint="The daemon probably runs a different version: restart greedwd.",
                exit_code=Exit.INCOMPATIBLE,
            ) from error

    @classmethod
    def handled_by(cls, handler: Callable[[Self], Awaitable[ReplyT_co]]) -> "CallRoute":
        """Pair this call with a handler, whose signature the type checkers thereby verify."""
        return CallRoute(cls, handler)


class EmptyReply(msgspec.Struct, frozen=True):
    """The reply of a call that has no result."""


@dataclass(frozen=True, slots=True)
class CallRoute:
    """A call and its handler."""

    call: type[Call[msgspec.Struct]]
    handler: Callable[[Any], Awaitable[msgspec.Struct]]

    async def answer(self, arguments: dict[str, Any]) -> dict[str, Any]:
        """Validate the arguments, run the handler, and return the reply as JSON values."""
        return reply_json(await self.handler(self.call.parse(arguments)))


def routes_by_name(routes: Iterable[CallRoute]) -> dict[str, CallRoute]:
    """Index routes by the names of their calls."""
    return {route.call.NAME: route for route in routes}


def reply_json(reply: msgspec.Struct) -> dict[str, Any]:
    """Return a reply as it appears on the socket, and in the output of ``--json``."""
    return {"schema": SCHEMA, **msgspec.to_builtins(reply)}
