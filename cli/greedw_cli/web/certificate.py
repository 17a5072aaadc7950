"""The dashboard's self-signed certificate. Unlike the node's, it names the host, for browsers."""

import ipaddress
import socket
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Final

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from greedw_daemon.cluster.state_files import write_file

FILE: Final = "web.pem"

VALIDITY: Final = timedelta(days=820)
"""Validity period. Some phones reject certificates that are valid for over 825 days."""

_NAME_CHARS_MAX: Final = 64


def certificate_for(state_dir: Path, host: str) -> tuple[Path, str]:
    """Return the key and certificate file, and the fingerprint that browsers display.

    A certificate is created on first use, when the host changes, and when the old one has expired.
    Browsers warn again after each replacement.
    """
    path = state_dir / FILE
    certificate = _read(path)
    if certificate is None or not _is_valid_for(certificate, host):
        certificate = _create(path, host)
    return path, _fingerprint(certificate)


def fingerprint_in(state_dir: Path) -> str:
    """Return the fingerprint of the state directory's certificate; empty if there is none."""
    certificate = _read(state_dir / FILE)
    return "" if certificate is None else _fingerprint(certificate)


def _read(path: Path) -> x509.Certificate | None:
    try:
        return x509.load_pem_x509_certificate(path.read_bytes())
    except (OSError, ValueError):
        return None


def _fingerprint(certificate: x509.Certificate) -> str:
    return certificate.fingerprint(hashes.SHA256()).hex(":").upper()


def _is_valid_for(certificate: x509.Certificate, host: str) -> bool:
    now = datetime.now(UTC)
    names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    return (
        certificate.not_valid_before_utc <= now < certificate.not_valid_after_utc
        and _subject_alt_name(host) in names
    )


def _subject_alt_name(host: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ipaddress.ip_address(host))
    except ValueError:
        return x509.DNSName(host)


def _create(path: Path, host: str) -> x509.Certificate:
    key, now = ec.generate_private_key(ec.SECP256R1()), datetime.now(UTC)
    common_name = f"greedw on {socket.gethostname()}"[:_NAME_CHARS_MAX]
    name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, common_name)])
    certificate = (
        x509.CertificateBuilder()
        .subject_name(name)
        .issuer_name(name)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - timedelta(days=1))
        .not_valid_after(now + VALIDITY)
        .add_extension(x509.SubjectAlternativeName([_subject_alt_name(host)]), critical=False)
        .add_extension(x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH]), critical=False)
        .sign(key, hashes.SHA256())
    )
    key_pem = key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )
    write_file(path, key_pem + certificate.public_bytes(serialization.Encoding.PEM))
    return certificate
