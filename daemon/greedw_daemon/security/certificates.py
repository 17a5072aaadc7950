"""Keys and certificates: one certificate authority (CA) per cluster, one certificate per node.

Rules:

1. A node id is the hash of the node's public key, and a cluster id is the hash of its CA's public
   key. A certificate for a different key therefore cannot impersonate a node or a cluster.
2. The CA's name is its own public key. A member's certificate can thus be verified against the
   cluster id alone, without the CA certificate.
3. Certificates never expire: a machine without a real-time clock boots in 1970, and a cluster must
   not stop on a given date. Revocation uses an explicit list (``exclusions.py``).
"""

import base64
import datetime
import hashlib
from typing import Final

from cryptography import x509
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import (
    Encoding,
    NoEncryption,
    PrivateFormat,
    PublicFormat,
    load_pem_private_key,
)
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from greedw_p2p.errors import HandshakeError
from greedw_p2p.ids import ClusterId, NodeId

ID_BYTES: Final = 16
NOT_BEFORE: Final = datetime.datetime(1950, 1, 1, tzinfo=datetime.UTC)
"""The earliest date that a certificate can specify."""

NOT_AFTER: Final = datetime.datetime(9999, 12, 31, 23, 59, 59, tzinfo=datetime.UTC)
"""The date that means "no expiration" (RFC 5280, 4.1.2.5)."""

_CURVE: Final = ec.SECP256R1()


def make_key() -> bytes:
    """Return a new P-256 private key as PEM."""
    key = ec.generate_private_key(_CURVE)
    return key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())


def public_key_of(private_key: bytes) -> bytes:
    """Return the public key of a PEM private key as a compressed point (33 bytes)."""
    return _point(_load(private_key).public_key())


def id_of_key(public_key: bytes) -> str:
    """Return the id that belongs to a public key: 32 hexadecimal digits."""
    return hashlib.blake2b(public_key, digest_size=ID_BYTES).hexdigest()


def make_authority(private_key: bytes) -> bytes:
    """Return a cluster's self-signed CA certificate as PEM."""
    key = _load(private_key)
    name = _authority_name(_point(key.public_key()))
    return _sign(
        _builder(name, name, key.public_key(), key.public_key()).add_extension(
            x509.BasicConstraints(ca=True, path_length=0), critical=True
        ),
        key,
        is_authority=True,
    )


def certify(public_key: bytes, authority_key: bytes) -> bytes:
    """Return a certificate for a node's public key as PEM.

    Raises:
        HandshakeError: the public key is not a point on the curve.
    """
    try:
        subject_key = ec.EllipticCurvePublicKey.from_encoded_point(_CURVE, public_key)
    except ValueError:
        raise HandshakeError("its public key is invalid") from None
    key = _load(authority_key)
    subject = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, id_of_key(public_key))])
    issuer = _authority_name(_point(key.public_key()))
    return _sign(
        _builder(subject, issuer, subject_key, key.public_key())
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .add_extension(
            x509.ExtendedKeyUsage(
                [ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH]
            ),
            critical=False,
        ),
        key,
        is_authority=False,
    )


def node_of(certificate: bytes) -> NodeId:
    """Return the node id of the key in a DER certificate that TLS has already validated."""
    return NodeId(id_of_key(_point(_node_key(x509.load_der_x509_certificate(certificate)))))


def check_cluster(certificate: bytes, cluster: ClusterId) -> None:
    """Check that a DER certificate is signed by the CA with the given cluster id.

    A joining node uses this check, because it knows only the cluster id.

    Raises:
        HandshakeError: the certificate is not signed by that CA.
    """
    try:
        signer_cluster = _cluster_of(certificate)
    except (IndexError, ValueError, TypeError, InvalidSignature):
        raise HandshakeError("its certificate does not belong to the token's cluster") from None
    if signer_cluster != cluster:
        raise HandshakeError("it belongs to another cluster than the token's")


def is_node_certificate(certificate: bytes) -> bool:
    """Return whether a DER certificate belongs to a node of any greedw cluster."""
    try:
        _cluster_of(certificate)
    except (IndexError, ValueError, TypeError, InvalidSignature):
        return False
    return True


def _cluster_of(certificate: bytes) -> ClusterId:
    """Verify a certificate with the key in its issuer name, and return the cluster id."""
    parsed = x509.load_der_x509_certificate(certificate)
    name = parsed.issuer.get_attributes_for_oid(NameOID.COMMON_NAME)[0].value
    public_key = base64.urlsafe_b64decode(name)
    authority = ec.EllipticCurvePublicKey.from_encoded_point(_CURVE, public_key)
    authority.verify(parsed.signature, parsed.tbs_certificate_bytes, ec.ECDSA(SHA256()))
    return ClusterId(id_of_key(public_key))


def _load(private_key: bytes) -> ec.EllipticCurvePrivateKey:
    key = load_pem_private_key(private_key, None)
    if not isinstance(key, ec.EllipticCurvePrivateKey):
        raise ValueError("not a key for P-256")  # noqa: TRY004 - same type as the loader raises
    return key


def _point(public_key: ec.EllipticCurvePublicKey) -> bytes:
    return public_key.public_bytes(Encoding.X962, PublicFormat.CompressedPoint)


def _node_key(certificate: x509.Certificate) -> ec.EllipticCurvePublicKey:
    key = certificate.public_key()
    if not isinstance(key, ec.EllipticCurvePublicKey):
        raise HandshakeError("its certificate has no P-256 key")
    return key


def _authority_name(public_key: bytes) -> x509.Name:
    text = base64.urlsafe_b64encode(public_key).decode()
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, text)])


def _builder(
    subject: x509.Name,
    issuer: x509.Name,
    subject_key: ec.EllipticCurvePublicKey,
    issuer_key: ec.EllipticCurvePublicKey,
) -> x509.CertificateBuilder:
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(subject_key)
        .serial_number(x509.random_serial_number())
        .not_valid_before(NOT_BEFORE)
        .not_valid_after(NOT_AFTER)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(subject_key), critical=False)
        .add_extension(
            x509.AuthorityKeyIdentifier.from_issuer_public_key(issuer_key), critical=False
        )
    )


def _sign(
    builder: x509.CertificateBuilder, key: ec.EllipticCurvePrivateKey, *, is_authority: bool
) -> bytes:
    usage = x509.KeyUsage(
        digital_signature=not is_authority,
        key_cert_sign=is_authority,
        crl_sign=False,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        encipher_only=False,
        decipher_only=False,
    )
    signed = builder.add_extension(usage, critical=True).sign(key, SHA256())
    return signed.public_bytes(Encoding.PEM)
