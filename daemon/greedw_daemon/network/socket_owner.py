"""Identify the user who owns the other end of a local connection.

Any local user can connect to a loopback port or listen on a free one. The kernel's socket table
gives the owner of each socket, as used by identd (RFC 1413).
"""

import ipaddress
import os
import pwd
from typing import Final

from greedw_daemon.network.handshake import HandshakeStream
from greedw_daemon.system.proc_files import TCP_TABLES
from greedw_p2p.config import Address
from greedw_p2p.errors import HandshakeError

_UID_FIELD: Final = 4
"""Index among the fields that follow the two addresses."""

_INODE_FIELD: Final = 6
_NO_INODE: Final = "0"

_NOBODY: Final = 65_534
"""The uid of "nobody", which also stands for every user that is unmapped in a sandbox."""

_SAME_USER_HINT: Final = (
    "daemons on loopback accept only daemons of the same user. Start both on a network address, "
    "each with its own port (greedwd --listen 0.0.0.0:PORT), and create a new invitation"
)


def owner_of(local: Address, remote: Address) -> int | None:
    """Return the uid that owns a local socket.

    Return None if the socket does not exist or no process holds it. The kernel attributes a closed
    or not yet accepted socket to root.
    """
    for table in TCP_TABLES:
        is_tcp6 = table.name == "tcp6"
        pattern = (
            f" {_format_address(local, is_tcp6=is_tcp6)} "
            f"{_format_address(remote, is_tcp6=is_tcp6)} "
        )
        _, found, rest = table.read_text(encoding="ascii").partition(pattern)
        if found:
            fields = rest.split(maxsplit=_INODE_FIELD + 1)
            return None if fields[_INODE_FIELD] == _NO_INODE else int(fields[_UID_FIELD])
    return None


def foreign_user_reason(stream: HandshakeStream) -> str:
    """Return an error message, or an empty string if this user or root owns the other end.

    The message is shown at both ends, so it names both users instead of saying "this user".
    """
    transport = stream.transport
    ends = [transport.get_extra_info(name) for name in ("peername", "sockname")]
    if None in ends:
        raise HandshakeError("the connection was closed")
    theirs, ours = (Address(*end[:2]) for end in ends)
    owner, own = owner_of(theirs, ours), os.geteuid()
    if owner is None:
        return "the process at the other end has closed the connection"
    if owner in {0, own}:
        return ""
    return f"one is run by {_name_of(own)}, the other by {_name_of(owner)}, and {_SAME_USER_HINT}"


def _name_of(user: int) -> str:
    if user == _NOBODY:
        return "another user"
    try:
        return f"the user {pwd.getpwuid(user).pw_name}"
    except KeyError:
        return f"the user {user}"


def _format_address(address: Address, *, is_tcp6: bool) -> str:
    """Format an address as in the kernel's table: hex words in native byte order."""
    parsed = ipaddress.ip_address(address.host)
    if isinstance(parsed, ipaddress.IPv6Address):
        parsed = parsed.ipv4_mapped or parsed
    packed = parsed.packed
    if is_tcp6 and len(packed) == 4:
        packed = bytes(10) + b"\xff\xff" + packed
    words = memoryview(packed).cast("I")
    return "".join(f"{word:08X}" for word in words) + f":{address.port:04X}"
