"""The dashboard's self-signed certificate. Browsers reject the node's Ed25519 one."""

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

VALID: Final = timedelta(days=820)
"""Validity period. Some phones reject certificates that are valid for over 825 days."""

_NAME_CHARS_MAX: Final = 64


def certificate_for(state_dir: Path, host: str) -> tuple[Path, str]:
    """Return the key and certificate file, and the fingerprint that browsers display.

    A certificate is created on first use, when the host changes, and when the old one has expired.
    Browsers warn again after each replacement.
    """
    path = state_dir / FILE
    found = _read(path)
    if found is None or not _holds(found, host):
        found = _make(path, host)
    return path, _fingerprint(found)


def fingerprint_in(state_dir: Path) -> str:
    """Return the fingerprint of the state directory's certificate; empty if there is none."""
    found = _read(state_dir / FILE)
    return "" if found is None else _fingerprint(found)


def _read(path: Path) -> x509.Certificate | None:
    try:
        return x509.load_pem_x509_certificate(path.read_bytes())
    except (OSError, ValueError):
        return None


def _fingerprint(certificate: x509.Certificate) -> str:
    return certificate.fingerprint(hashes.SHA256()).hex(":").upper()


def _holds(found: x509.Certificate, host: str) -> bool:
    now = datetime.now(UTC)
    names = found.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    return found.not_valid_before_utc <= now < found.not_valid_after_utc and _named(host) in names


def _named(host: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ipaddress.ip_address(host))
    except ValueError:
        return x509.DNSName(host)


def _make(path: Path, host: str) -> x509.Certificate:
    key, now = ec.generate_private_key(ec.SECP256R1()), datetime.now(UTC)
    whose = f"greedw on {socket.gethostname()}"[:_NAME_CHARS_MAX]
    name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, whose)])
    made = (
        x509.CertificateBuilder()
        .subject_name(name)
        .issuer_name(name)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - timedelta(days=1))
        .not_valid_after(now + VALID)
        .add_extension(x509.SubjectAlternativeName([_named(host)]), critical=False)
        .add_extension(x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH]), critical=False)
        .sign(key, hashes.SHA256())
    )
    secret = key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )
    write_file(path, secret + made.public_bytes(serialization.Encoding.PEM))
    return made
