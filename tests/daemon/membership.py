"""State directories of a cluster's nodes, with real keys and certificates."""

import datetime
import ssl
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding, load_pem_private_key

from greedw_daemon.cluster.setup import found_cluster
from greedw_daemon.cluster.state_dir import StateDir
from greedw_daemon.network.authenticator import TlsAuthenticator
from greedw_daemon.network.exclusions import Exclusions
from greedw_daemon.security.certificates import certify, public_key_of
from greedw_daemon.security.contexts import CERTIFICATE, TlsContexts
from greedw_p2p.ids import ClusterId, NodeId
from greedw_p2p.wire.messages import Credentials


def never_safe(_host: str) -> bool:
    """Treat no host as safe, so that TLS is also used on loopback."""
    return False


class Authority:
    """A cluster's certificate authority, with the state directories of its nodes."""

    def __init__(self, root: Path, name: str = "lab") -> None:
        self.root = root / name
        with StateDir.open(self.root / "founder") as directory:
            found_cluster(directory, name)
            record, authority = directory.cluster(), directory.authority()
            assert record is not None
            assert authority is not None
            self.record, (self.certificate, self.key) = record, authority
            self.founder = directory.identity.node

    @property
    def cluster(self) -> ClusterId:
        return self.record.cluster

    def member(self, name: str) -> tuple[Path, NodeId]:
        """Create a node with a certificate, and return its directory and its id."""
        with StateDir.open(self.root / name) as directory:
            certificate = certify(public_key_of(directory.node_key()), self.key)
            credentials = Credentials(certificate, self.certificate, self.key)
            directory.write_cluster(self.record, credentials)
            return directory.path, directory.identity.node

    def set_certificate_expiry(self, directory: Path, at: datetime.datetime) -> None:
        """Sign a node's certificate again with the given expiry time."""
        old = x509.load_pem_x509_certificate((directory / CERTIFICATE).read_bytes())
        builder = x509.CertificateBuilder(
            old.issuer,
            old.subject,
            old.public_key(),
            old.serial_number,
            old.not_valid_before_utc,
            at,
            list(old.extensions),
        )
        key = load_pem_private_key(self.key, None)
        signed = builder.sign(key, SHA256())  # type: ignore[arg-type]
        (directory / CERTIFICATE).write_bytes(signed.public_bytes(Encoding.PEM))


def authenticator_of(
    directory: Path, *, evicted: NodeId | None = None, invites: bool = False
) -> TlsAuthenticator:
    """Return a member's authenticator, which uses TLS even on loopback."""
    authenticator = TlsAuthenticator(
        is_safe=never_safe,
        exclusions=Exclusions(() if evicted is None else (evicted,)),
        has_open_invitation=lambda: invites,
    )
    authenticator.set_contexts(TlsContexts.of(directory))
    return authenticator


def dialling_context(directory: Path) -> ssl.SSLContext:
    """Return a member's client TLS context, for a test to modify."""
    contexts = TlsContexts.of(directory)
    assert contexts is not None
    return contexts.dialling
