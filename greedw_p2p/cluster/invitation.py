"""Invitation tokens, printed by ``greedw invite`` and accepted by ``greedw join``.

A token is ``gw1-`` followed by groups of four characters. It uses the bech32 alphabet, which omits
the easily confused ``1``, ``b``, ``i`` and ``o``. Case, whitespace and dashes are ignored. Each
character encodes five bits::

    payload length in bytes   2 characters
    payload                   cluster id (16 bytes), token id (8), secret (16), 1 to 8 addresses
    checksum                  6 characters, bech32m

An address consists of one byte for the IP version (4 or 6), the IP address and a two-byte port. The
checksum detects every error of one or two characters at every possible token length (tested
exhaustively), so a typo is reported locally instead of being refused as a wrong secret. The token
does not contain the invitation's expiry time or use limit; only the inviter knows them.

Source of the checksum: P. Wuille, BIP 350, "Bech32m format" (2020).
"""

import hashlib
import hmac
import ipaddress
import re
from dataclasses import dataclass, field
from typing import Final

from greedw_p2p.config import Address
from greedw_p2p.errors import TokenError, TokenVersionError
from greedw_p2p.ids import ClusterId, NodeId

TOKEN_VERSION: Final = 1
CLUSTER_ID_BYTES: Final = 16
TOKEN_ID_BYTES: Final = 8
SECRET_BYTES: Final = 16
ADDRESSES_MAX: Final = 8
"""Maximum number of inviter addresses in a token; a joining node does not need more."""

_ALPHABET: Final = "qpzry9x8gf2tvdw0s3jn54khce6mua7l"
_VALUE_OF: Final = {character: value for value, character in enumerate(_ALPHABET)}
_PREFIX: Final = f"gw{TOKEN_VERSION}"
_GROUP_CHARS: Final = 4
_LENGTH_CHARS: Final = 2
_CHECKSUM_CHARS: Final = 6
_CHECKSUM_CONSTANT: Final = 0x2BC830A3
CHECKSUM_GENERATOR: Final = (0x3B6A57B2, 0x26508E6D, 0x1EA119FA, 0x3D4233DD, 0x2A1462B3)
_FIXED_BYTES: Final = CLUSTER_ID_BYTES + TOKEN_ID_BYTES + SECRET_BYTES
_ADDRESS_BYTES: Final = {4: 4, 6: 16}
_PORT_BYTES: Final = 2
_TOKEN_CHARS_MAX: Final = 1024
"""Bounds the input that is parsed; a token with eight IPv6 addresses has about 300 characters."""

_TOKEN_CANDIDATE: Final = re.compile(r"(?<![a-z0-9])gw[0-9](?:[\s>-]*[a-z0-9])+", re.IGNORECASE)
"""Matches a version prefix and the following characters that may belong to the token.

Whitespace and ``>`` are included because mail clients wrap and quote lines.
"""

_NORMALIZATION_TABLE: Final = {
    **dict.fromkeys(map(ord, "\u2010\u2011\u2012\u2013\u2014\u2212"), "-"),
    **dict.fromkeys(map(ord, "\u00ad\u200b\u200c\u200d\u2060\ufeff")),
}
"""Translation table that maps typographic dashes to ``-`` and removes invisible characters."""

_HINT: Final = "copy the whole token again, or ask for a new one: greedw invite"

assert _FIXED_BYTES + ADDRESSES_MAX * (1 + 16 + _PORT_BYTES) < 2 ** (5 * _LENGTH_CHARS)


@dataclass(frozen=True, slots=True)
class Invitation:
    """The content of a token: the cluster id, the inviter's addresses and the join secret."""

    cluster: ClusterId
    token_id: bytes
    secret: bytes = field(repr=False)
    addresses: tuple[Address, ...]

    def __post_init__(self) -> None:
        assert len(self.cluster) == 2 * CLUSTER_ID_BYTES
        assert len(self.token_id) == TOKEN_ID_BYTES
        assert len(self.secret) == SECRET_BYTES
        assert 1 <= len(self.addresses) <= ADDRESSES_MAX


def hash_of_secret(secret: bytes) -> bytes:
    """Return the HMAC key for join proofs: the 32-byte BLAKE2b hash of the secret.

    The inviter stores this hash instead of the secret.
    """
    return hashlib.blake2b(secret, digest_size=32).digest()


def compute_proof(
    secret_hash: bytes,
    *,
    cluster: ClusterId,
    inviter: NodeId | None,
    challenge: bytes,
    nonce: bytes,
    public_key: bytes,
) -> bytes:
    """Return a proof of knowledge of the secret, bound to one connection (HMAC-SHA256).

    Args:
        secret_hash: the result of ``hash_of_secret``.
        cluster: the cluster to join.
        inviter: the node whose certificate the joining node received, or None over plain TCP.
            Including this id keeps the inviter from replaying the proof to another node.
        challenge: the inviter's nonce.
        nonce: the joining node's nonce.
        public_key: the key for which the joining node requests a certificate.
    """
    names = bytes.fromhex(cluster) + bytes.fromhex(inviter or "0" * 2 * CLUSTER_ID_BYTES)
    # All fields have a fixed length, so the concatenation is unambiguous.
    message = b"greedw join" + names + challenge + nonce + public_key
    return hmac.digest(secret_hash, message, "sha256")


def format_token(invitation: Invitation) -> str:
    """Return the token as dash-separated groups; the inverse of ``parse_token``."""
    payload = b"".join(
        (
            bytes.fromhex(invitation.cluster),
            invitation.token_id,
            invitation.secret,
            *(_pack_address(address) for address in invitation.addresses),
        )
    )
    length = len(payload)
    values = [length >> 5, length & 31, *_to_values(payload)]
    values += _checksum_of(values)
    text = "".join(_ALPHABET[value] for value in values)
    groups = (text[at : at + _GROUP_CHARS] for at in range(0, len(text), _GROUP_CHARS))
    return "-".join((_PREFIX, *groups))


def extract_token(text: str) -> str:
    """Extract the token from pasted or saved text, ignoring any surrounding text.

    Text without a token is returned with only its dashes and invisible characters normalized, so
    that ``parse_token`` can report the error.
    """
    plain = text.translate(_NORMALIZATION_TABLE)
    found = [_trim_to_token(run[0]) for run in _TOKEN_CANDIDATE.finditer(plain)]
    return next(filter(_is_valid, found), found[0] if found else plain)


def _trim_to_token(text: str) -> str:
    """Cut ``text`` at the token's declared length, extended to the end of that word."""
    ends = [place.end() for place in re.finditer(r"[^\s>-]", text)]
    try:
        token_chars = len(_PREFIX) + _expected_chars(
            _decode_chars(_strip_separators(text)[len(_PREFIX) :][:2])
        )
    except TokenError:
        return text
    if len(ends) <= token_chars:
        return text
    end = ends[token_chars - 1]
    return text[:end] + re.split(r"[\s>]", text[end:], maxsplit=1)[0]


def _is_valid(token: str) -> bool:
    try:
        parse_token(token)
    except TokenError:
        return False
    return True


def _strip_separators(text: str) -> str:
    return re.sub(r"[\s>-]+", "", text).lower()


def parse_token(text: str) -> Invitation:
    """Parse a token that the user typed or pasted.

    Raises:
        TokenVersionError: the token was created by another version of greedw.
        TokenError: the text is not a token, is truncated or is mistyped; the message says which.
    """
    if len(text) > 2 * _TOKEN_CHARS_MAX:
        raise TokenError("this is not an invitation token: it is far too long", hint=_HINT)
    body = _without_prefix(_strip_separators(text))
    values = _decode_chars(body)
    expected = _expected_chars(values)
    if _polymod([*_prefix_values(), *values]) != _CHECKSUM_CONSTANT:
        if len(values) < expected:
            raise _truncation_error(len(values), expected)
        raise TokenError("the token is mistyped: its checksum does not match", hint=_HINT)
    if len(values) != expected:
        raise TokenError("the token is mistyped: its length does not match", hint=_HINT)
    return _parse_payload(_to_bytes(values[_LENGTH_CHARS:-_CHECKSUM_CHARS]))


def _without_prefix(plain: str) -> str:
    """Check the version prefix and return the rest of the token."""
    if not plain:
        raise TokenError("the token is empty", hint=_HINT)
    if plain.startswith(_PREFIX):
        return plain[len(_PREFIX) :]
    # The version number ends at the first dash, but dashes are already stripped. One digit
    # distinguishes newer from older versions up to version 9.
    other = re.match(r"gw([0-9])", plain)
    if other is None:
        raise TokenError(
            f"this is not an invitation token: it does not begin with {_PREFIX}-", hint=_HINT
        )
    if int(other[1]) > TOKEN_VERSION:
        raise TokenVersionError(
            f"the token was made by a newer greedw (gw{other[1]}, this one reads {_PREFIX})",
            hint="install the same version of greedw on both machines",
        )
    raise TokenVersionError(
        f"the token was made by an older greedw (gw{other[1]}, this one reads {_PREFIX})",
        hint="install the same version of greedw on both machines",
    )


def _decode_chars(body: str) -> list[int]:
    """Decode the characters after the prefix to 5-bit values."""
    for position, character in enumerate(body):
        if character not in _VALUE_OF:
            raise TokenError(
                f"the token is mistyped: character {position + len(_PREFIX) + 1} (dashes not "
                f"counted) is {character!r}, which no token contains",
                hint=_HINT,
            )
    return [_VALUE_OF[character] for character in body]


def _expected_chars(values: list[int]) -> int:
    """Return the number of characters after the prefix, according to the length field."""
    if len(values) < _LENGTH_CHARS:
        raise _truncation_error(len(values), None)
    length = values[0] << 5 | values[1]
    return _LENGTH_CHARS + -(-length * 8 // 5) + _CHECKSUM_CHARS


def _truncation_error(present: int, expected: int | None) -> TokenError:
    of_expected = "" if expected is None else f" of {expected}"
    return TokenError(
        f"the token is cut short or mistyped: {present}{of_expected} characters after {_PREFIX}",
        hint=_HINT,
    )


def _parse_payload(payload: bytes) -> Invitation:
    """Parse a payload whose checksum has been verified."""
    if len(payload) < _FIXED_BYTES:
        raise TokenError("the token is too short to be an invitation", hint=_HINT)
    secret_at = CLUSTER_ID_BYTES + TOKEN_ID_BYTES
    return Invitation(
        cluster=ClusterId(payload[:CLUSTER_ID_BYTES].hex()),
        token_id=payload[CLUSTER_ID_BYTES:secret_at],
        secret=payload[secret_at:_FIXED_BYTES],
        addresses=_parse_addresses(payload[_FIXED_BYTES:]),
    )


def _parse_addresses(data: bytes) -> tuple[Address, ...]:
    addresses: list[Address] = []
    at = 0
    while at < len(data):
        size = _ADDRESS_BYTES.get(data[at], 0)
        end = at + 1 + size + _PORT_BYTES
        port = int.from_bytes(data[end - _PORT_BYTES : end])
        if size == 0 or end > len(data) or port == 0:
            raise TokenError("the token contains an invalid address", hint=_HINT)
        host = str(ipaddress.ip_address(data[at + 1 : at + 1 + size]))
        addresses.append(Address(host, port))
        at = end
    if not 1 <= len(addresses) <= ADDRESSES_MAX:
        raise TokenError(f"the token contains {len(addresses)} addresses", hint=_HINT)
    return tuple(addresses)


def _pack_address(address: Address) -> bytes:
    parsed = ipaddress.ip_address(address.host)
    return bytes((parsed.version,)) + parsed.packed + address.port.to_bytes(_PORT_BYTES)


def _to_values(data: bytes) -> list[int]:
    """Split bytes into 5-bit values, most significant first; the last is zero-padded."""
    bits = len(data) * 8
    padding = -bits % 5
    whole = int.from_bytes(data) << padding
    count = (bits + padding) // 5
    return [whole >> 5 * (count - 1 - at) & 31 for at in range(count)]


def _to_bytes(values: list[int]) -> bytes:
    """Join 5-bit values into bytes; the padding bits must be zero."""
    whole = 0
    for value in values:
        whole = whole << 5 | value
    padding = len(values) * 5 % 8
    if whole & ((1 << padding) - 1):
        raise TokenError("the token is mistyped: its last characters do not fit", hint=_HINT)
    return (whole >> padding).to_bytes(len(values) * 5 // 8)


def _prefix_values() -> list[int]:
    """Return the prefix as checksum input, so that the checksum also covers the version."""
    return [*(ord(c) >> 5 for c in _PREFIX), 0, *(ord(c) & 31 for c in _PREFIX)]


def _checksum_of(values: list[int]) -> list[int]:
    remainder = _polymod([*_prefix_values(), *values, *([0] * _CHECKSUM_CHARS)])
    remainder ^= _CHECKSUM_CONSTANT
    return [remainder >> 5 * (_CHECKSUM_CHARS - 1 - at) & 31 for at in range(_CHECKSUM_CHARS)]


def _polymod(values: list[int]) -> int:
    """Return the remainder of the polynomial ``values`` over GF(32) modulo bech32's generator."""
    remainder = 1
    for value in values:
        top = remainder >> 25
        remainder = (remainder & 0x1FFFFFF) << 5 ^ value
        for bit, generator in enumerate(CHECKSUM_GENERATOR):
            if top >> bit & 1:
                remainder ^= generator
    return remainder
