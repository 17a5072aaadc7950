"""TLS contexts: TLS 1.3 only, trusting only the cluster's CA, without session resumption.

The system trust store is not used. Resumption is disabled because a resumed session would skip
certificate verification.
"""

import ssl
from pathlib import Path
from typing import Final, NamedTuple, Self

from greedw_p2p.errors import StateDirError

NODE_KEY: Final = "node.key"
CERTIFICATE: Final = "node.crt"
AUTHORITY: Final = "ca.crt"


class TlsContexts(NamedTuple):
    """A member's TLS contexts: to dial, to accept only members, and to accept joining nodes too."""

    dialling: ssl.SSLContext
    members: ssl.SSLContext
    newcomers: ssl.SSLContext

    @classmethod
    def of(cls, directory: Path) -> Self | None:
        """Load the key and certificates of a state directory; None if it has no certificate.

        Raises:
            StateDirError: the files cannot be read or do not match.
        """
        if not (directory / CERTIFICATE).exists():
            return None
        try:
            return cls(
                _member_context(ssl.PROTOCOL_TLS_CLIENT, directory),
                _member_context(ssl.PROTOCOL_TLS_SERVER, directory),
                _member_context(ssl.PROTOCOL_TLS_SERVER, directory, ssl.CERT_OPTIONAL),
            )
        except OSError as error:  # includes SSLError
            raise StateDirError(
                f"{directory / CERTIFICATE} and {NODE_KEY} cannot be used: {error}",
                hint="use a new state directory, and join again as a new node",
            ) from error


def newcomer_context() -> ssl.SSLContext:
    """Return a context for a joining node, which has no certificate.

    The context verifies nothing: the caller must check the server's certificate.
    """
    context = _context(ssl.PROTOCOL_TLS_CLIENT)
    context.verify_mode = ssl.CERT_NONE
    return context


def _member_context(
    protocol: int, directory: Path, verify: ssl.VerifyMode = ssl.CERT_REQUIRED
) -> ssl.SSLContext:
    context = _context(protocol)
    context.verify_mode = verify
    context.load_verify_locations(directory / AUTHORITY)
    context.load_cert_chain(directory / CERTIFICATE, directory / NODE_KEY)
    return context


def _context(protocol: int) -> ssl.SSLContext:
    context = ssl.SSLContext(protocol)
    # Addresses can change; the key identifies the node.
    context.check_hostname = False
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    if protocol == ssl.PROTOCOL_TLS_SERVER:
        context.num_tickets = 0
    return context
