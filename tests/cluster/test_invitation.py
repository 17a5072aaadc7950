import ipaddress
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from greedw_p2p.cluster import invitation as tokens
from greedw_p2p.cluster.invitation import (
    Invitation,
    compute_proof,
    extract_token,
    format_token,
    hash_of_secret,
    parse_token,
)
from greedw_p2p.config import Address
from greedw_p2p.errors import TokenError, TokenVersionError
from greedw_p2p.ids import ClusterId, NodeId

addresses = st.builds(
    Address,
    st.one_of(st.ip_addresses(v=4), st.ip_addresses(v=6)).map(str),
    st.integers(1, 65_535),
)
invitations = st.builds(
    Invitation,
    st.binary(min_size=16, max_size=16).map(lambda data: ClusterId(data.hex())),
    st.binary(min_size=8, max_size=8),
    st.binary(min_size=16, max_size=16),
    st.lists(addresses, min_size=1, max_size=8).map(tuple),
)
SAMPLE = Invitation(ClusterId("c" * 32), b"i" * 8, b"s" * 16, (Address("192.0.2.14", 7946),))
ALPHABET = "qpzry9x8gf2tvdw0s3jn54khce6mua7l"


@pytest.mark.slow
@given(invitations)
def test_token_round_trips(invitation: Invitation) -> None:
    assert parse_token(format_token(invitation)) == invitation


@pytest.mark.slow
@given(invitations, st.data())
def test_token_ignores_case_whitespace_and_dashes(
    invitation: Invitation, data: st.DataObject
) -> None:
    plain = format_token(invitation).replace("-", "")
    pieces = [
        data.draw(st.sampled_from([c, c.upper(), f" {c}", f"{c}\n", f"-{c}"]), label=c)
        for c in plain[:40]
    ]
    assert parse_token("".join(pieces) + plain[40:]) == invitation


@pytest.mark.parametrize(
    "written",
    [
        "greedw join {}",
        "Token: {}  # for the desk",
        '"{}"',
        "This is for gw1, the gateway: {}.\n\nRegards,\nAnna",
        "> {}\n> Regards",
        "\ufeff\u200b{}\r\n",
    ],
)
@pytest.mark.parametrize("dash", ["-", "\u2013", "\u2011", " ", "-\n> "])
def test_token_is_extracted_from_surrounding_text(written: str, dash: str) -> None:
    token = format_token(SAMPLE).replace("-", dash)
    assert parse_token(extract_token(written.format(token))) == SAMPLE


def test_invalid_token_in_surrounding_text_is_refused_with_the_reason() -> None:
    token = format_token(SAMPLE)
    for text, reason in (
        ("no token", "does not begin with gw1-"),
        (f"take {token[:-3]}", "cut short"),
        (f"take {token}-qqqq now", "checksum|length"),
        (f"take {token[:-1]}o now", "is 'o'"),
    ):
        with pytest.raises(TokenError, match=reason):
            parse_token(extract_token(text))


@given(invitations, st.data())
def test_any_single_changed_character_is_detected(
    invitation: Invitation, data: st.DataObject
) -> None:
    token = format_token(invitation)
    position = data.draw(st.sampled_from([i for i, c in enumerate(token) if c != "-"]))
    character = data.draw(st.sampled_from([c for c in ALPHABET + "bio1" if c != token[position]]))
    with pytest.raises(TokenError):
        parse_token(token[:position] + character + token[position + 1 :])


@given(invitations, st.data())
def test_two_changed_characters_are_reported_as_a_typo(
    invitation: Invitation, data: st.DataObject
) -> None:
    # Skip the prefix, whose errors have their own message, and the two length characters.
    token = list(format_token(invitation).replace("-", ""))
    first, second = data.draw(
        st.lists(st.integers(5, len(token) - 1), min_size=2, max_size=2, unique=True)
    )
    for position in (first, second):
        token[position] = data.draw(st.sampled_from([c for c in ALPHABET if c != token[position]]))
    with pytest.raises(TokenError, match="mistyped: its checksum does not match"):
        parse_token("".join(token))


def test_checksum_detects_every_error_of_one_or_two_characters() -> None:
    # The code is linear: one error is undetected if its syndrome is 0, and two errors are
    # undetected if their syndromes are equal.
    longest = Invitation(
        ClusterId("0" * 32), bytes(8), bytes(16), tuple(Address("2001:db8::1", 1) for _ in range(8))
    )
    length = len(format_token(longest).replace("-", "")) - len("gw1")
    syndromes: set[int] = set()
    for value in range(1, 32):
        syndrome = _step(0, value)
        for _ in range(length):
            assert syndrome != 0
            assert syndrome not in syndromes
            syndromes.add(syndrome)
            syndrome = _step(syndrome, 0)
    assert len(syndromes) == 31 * length


def _step(remainder: int, value: int) -> int:
    top = remainder >> 25
    remainder = (remainder & 0x1FFFFFF) << 5 ^ value
    for bit, generator in enumerate(tokens.CHECKSUM_GENERATOR):
        if top >> bit & 1:
            remainder ^= generator
    return remainder


@given(st.integers(0, 60))
def test_truncated_token_is_reported_as_cut_short(kept: int) -> None:
    plain = format_token(SAMPLE).replace("-", "")
    with pytest.raises(TokenError, match="cut short"):
        parse_token(plain[: 3 + kept])


def test_swapped_adjacent_characters_are_detected() -> None:
    plain = format_token(SAMPLE).replace("-", "")
    for at in range(3, len(plain) - 1):
        swapped = plain[:at] + plain[at + 1] + plain[at] + plain[at + 2 :]
        if swapped != plain:
            with pytest.raises(TokenError):
                parse_token(swapped)


def test_token_of_another_version_is_reported() -> None:
    body = format_token(SAMPLE)[3:]
    with pytest.raises(TokenVersionError, match="newer greedw"):
        parse_token("gw2" + body)
    with pytest.raises(TokenVersionError, match="older greedw"):
        parse_token("gw0" + body)


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("", "empty"),
        ("  \n", "empty"),
        ("hello", "does not begin with gw1-"),
        ("gw1-" + "q" * 5000, "too long"),
        ("gw1-bbbb", "character 4 .* is 'b'"),
    ],
)
def test_text_that_is_not_a_token_is_refused_with_the_reason(text: str, words: str) -> None:
    with pytest.raises(TokenError, match=words):
        parse_token(text)


@pytest.mark.slow
@given(st.text(max_size=80))
def test_arbitrary_text_raises_only_token_error(text: str) -> None:
    for candidate in (text, "gw1-" + text):
        with pytest.raises(TokenError):
            parse_token(candidate)


def test_addresses_stay_numeric_and_in_order() -> None:
    order = (Address("2001:db8::7", 7946), Address("192.0.2.1", 80))
    invitation = Invitation(ClusterId("0" * 32), bytes(8), bytes(16), order)
    parsed = parse_token(format_token(invitation)).addresses
    assert parsed == order
    assert all(ipaddress.ip_address(address.host) for address in parsed)


def test_secret_is_not_printed_with_its_invitation() -> None:
    assert repr(SAMPLE.secret) not in repr(SAMPLE)


def test_proof_is_valid_only_for_its_connection() -> None:
    arguments: dict[str, Any] = {
        "cluster": ClusterId("c" * 32),
        "inviter": NodeId("a" * 32),
        "challenge": b"c" * 16,
        "nonce": b"n" * 16,
        "public_key": b"k" * 33,
    }
    others: dict[str, Any] = {
        "cluster": ClusterId("d" * 32),
        "inviter": None,
        "challenge": b"d" * 16,
        "nonce": b"d" * 16,
        "public_key": b"d" * 33,
    }
    key = hash_of_secret(SAMPLE.secret)
    proofs = {compute_proof(key, **(arguments | {name: other})) for name, other in others.items()}
    proofs |= {
        compute_proof(key, **arguments),
        compute_proof(hash_of_secret(bytes(16)), **arguments),
    }
    assert len(proofs) == len(others) + 2
