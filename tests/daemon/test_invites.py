import os
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import pytest

from greedw_daemon.cluster import invites as invites
from greedw_daemon.cluster.invites import InviteStore
from greedw_daemon.cluster.state_dir import INVITES, StateDir
from greedw_p2p.errors import DaemonError
from greedw_p2p.ids import NodeId
from greedw_p2p.invitation import hash_of_secret
from greedw_p2p.wire.messages import RefusalCode, Refused

NOW = 1_000_000.0
A, B, C = (NodeId(f"{number:032x}") for number in (1, 2, 3))


@pytest.fixture
def directory(tmp_path: Path) -> Iterator[StateDir]:
    with StateDir.open(tmp_path) as opened:
        yield opened


class Clock:
    def __init__(self) -> None:
        self.now_s = NOW

    def __call__(self) -> float:
        return self.now_s


@pytest.fixture
def clock() -> Clock:
    return Clock()


@pytest.fixture
def book(directory: StateDir, clock: Clock) -> InviteStore:
    return InviteStore(directory, random_bytes=os.urandom, clock=clock)


class Request(NamedTuple):
    """What a newcomer knows."""

    token_id: bytes
    secret: bytes


def make(book: InviteStore, *, ttl_s: int = 60, uses: int = 1) -> Request:
    return Request(*book.create(ttl_s=ttl_s, uses=uses, now_s=NOW))


def redeem(book: InviteStore, request: Request, node: NodeId, now_s: float) -> Refused | None:
    secret_hash = hash_of_secret(request.secret)
    return book.redeem(request.token_id, node, now_s, verify_proof=lambda kept: kept == secret_hash)


def reason(refused: Refused | None) -> str:
    assert refused is not None
    return refused.reason


def test_invitation_holds_for_as_many_nodes_as_said(book: InviteStore) -> None:
    request = make(book, uses=2)
    assert redeem(book, request, A, NOW) is None
    assert redeem(book, request, B, NOW) is None
    assert "used up" in reason(redeem(book, request, C, NOW))


def test_node_may_redeem_again_because_an_answer_may_be_lost(book: InviteStore) -> None:
    request = make(book)
    assert redeem(book, request, A, NOW) is None
    assert redeem(book, request, A, NOW) is None
    assert "used up" in reason(redeem(book, request, B, NOW))


def test_invitation_expires(book: InviteStore) -> None:
    request = make(book, ttl_s=60)
    assert "expired" in reason(redeem(book, request, A, NOW + 60))
    assert redeem(book, request, A, NOW + 59) is None


def test_uses_and_expiry_survive_a_restart(book: InviteStore, directory: StateDir) -> None:
    request = make(book, uses=2)
    assert redeem(book, request, A, NOW) is None
    later = InviteStore(directory, random_bytes=os.urandom, clock=lambda: NOW)
    assert redeem(later, request, B, NOW) is None
    assert "used up" in reason(redeem(later, request, C, NOW))


def test_no_secret_is_kept(book: InviteStore, directory: StateDir) -> None:
    request = make(book)
    kept = (directory.path / INVITES).read_text()
    assert request.token_id.hex() in kept
    assert request.secret.hex() not in kept


def test_wrong_secret_is_refused_and_voids_the_invitation_after_a_few(book: InviteStore) -> None:
    request = make(book)
    wrong = Request(request.token_id, bytes(16))
    for _ in range(invites.WRONG_GUESSES_MAX - 1):
        assert "secret is wrong" in reason(redeem(book, wrong, A, NOW))
    assert redeem(book, request, A, NOW) is None
    assert "secret is wrong" in reason(redeem(book, wrong, A, NOW))
    assert "guessed at" in reason(redeem(book, request, A, NOW))


def test_many_unknown_invitations_stop_all_answers_for_a_while(book: InviteStore) -> None:
    request = make(book, ttl_s=3600)
    unknown = Request(bytes(8), bytes(16))
    for _ in range(invites.UNKNOWN_MAX):
        refused = redeem(book, unknown, A, NOW)
        assert refused is not None
        assert refused.code is RefusalCode.TOKEN
    refused = redeem(book, request, A, NOW)
    assert refused is not None
    assert refused.code is RefusalCode.BUSY
    assert redeem(book, request, A, NOW + invites.UNKNOWN_WINDOW_S) is None


def test_number_of_open_invitations_is_bounded_and_expired_ones_make_room(
    book: InviteStore,
) -> None:
    for _ in range(invites.INVITES_MAX):
        make(book)
    with pytest.raises(DaemonError, match="are open already"):
        make(book)
    book.create(ttl_s=60, uses=1, now_s=NOW + 61)


@pytest.mark.parametrize(("ttl_s", "uses"), [(0, 1), (invites.TTL_S_MAX + 1, 1), (60, 0)])
def test_invitation_out_of_range_is_refused(book: InviteStore, ttl_s: int, uses: int) -> None:
    with pytest.raises(DaemonError, match="an invitation"):
        book.create(ttl_s=ttl_s, uses=uses, now_s=NOW)


def test_revoked_invitation_is_void_and_the_others_hold(book: InviteStore) -> None:
    request, other = make(book), make(book, uses=2)
    assert redeem(book, other, A, NOW) is None
    shown = request.token_id.hex()[: invites.SHOWN_DIGITS]
    assert [(i["id"], i["uses_left"]) for i in book.list_valid()] == [
        (shown, 1),
        (other.token_id.hex()[: invites.SHOWN_DIGITS], 1),
    ]
    assert book.revoke(shown) == ()
    assert "revoked" in reason(redeem(book, request, B, NOW))
    assert redeem(book, other, B, NOW) is None
    for nothing in ("", shown, "x"):
        with pytest.raises(DaemonError, match="no invitations"):
            book.revoke(nothing)
    assert book.revoke(other.token_id.hex()) == (A, B), "to be evicted, if they are not wanted"


def test_door_closes_when_the_last_use_is_made_and_its_answer_has_surely_come(
    book: InviteStore, clock: Clock
) -> None:
    assert redeem(book, make(book, ttl_s=600), A, NOW) is None
    assert book.is_open()
    clock.now_s += invites.RETRY_WINDOW_S
    assert not book.is_open()


def test_door_is_open_to_newcomers_only_while_an_invitation_holds(
    book: InviteStore, clock: Clock
) -> None:
    assert not book.is_open()
    make(book, ttl_s=60)
    assert book.is_open()
    clock.now_s = NOW + 60
    assert not book.is_open()
    assert book.list_valid() == []


def test_invitation_holds_as_long_as_was_said_though_the_clock_is_set(
    directory: StateDir, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A board without a battery clock starts two weeks in the past."""
    passed_s = 100.0
    monkeypatch.setattr("time.time", lambda: NOW)
    monkeypatch.setattr("greedw_daemon.cluster.invites.boot_time_s", lambda: passed_s)
    book = InviteStore(directory, random_bytes=os.urandom, clock=invites.steady_clock())
    make(book, ttl_s=60)
    for set_to_s in (NOW + 14 * 86_400, NOW - 14 * 86_400):
        monkeypatch.setattr("time.time", lambda now=set_to_s: now)
        assert book.is_open()
        assert [invite["expires"] for invite in book.list_valid()] == [set_to_s + 60]
    passed_s += 60
    assert not book.is_open()


def test_restart_in_the_past_prolongs_no_invitation_beyond_what_it_was_made_for(
    book: InviteStore, directory: StateDir
) -> None:
    request = make(book, ttl_s=60)
    past = NOW - 14 * 86_400
    later = InviteStore(directory, random_bytes=os.urandom, clock=lambda: past)
    assert "expired" in reason(redeem(later, request, A, past + 60))
    assert redeem(later, request, A, past + 59) is None
