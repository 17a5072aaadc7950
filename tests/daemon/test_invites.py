import os
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import pytest

from greedw_daemon.cluster import invites
from greedw_daemon.cluster.invites import InviteStore
from greedw_daemon.cluster.state_dir import INVITES, StateDir
from greedw_p2p.cluster.invitation import hash_of_secret
from greedw_p2p.errors import DaemonError
from greedw_p2p.ids import NodeId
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
def store(directory: StateDir, clock: Clock) -> InviteStore:
    return InviteStore(directory, random_bytes=os.urandom, clock=clock)


class Request(NamedTuple):
    """The invitation credentials that a joining node has."""

    token_id: bytes
    secret: bytes


def make(store: InviteStore, *, ttl_s: int = 60, uses: int = 1) -> Request:
    return Request(*store.create(ttl_s=ttl_s, uses=uses, now_s=NOW))


def redeem(store: InviteStore, request: Request, node: NodeId, now_s: float) -> Refused | None:
    secret_hash = hash_of_secret(request.secret)
    return store.redeem(
        request.token_id, node, now_s, verify_proof=lambda kept: kept == secret_hash
    )


def reason(refused: Refused | None) -> str:
    assert refused is not None
    return refused.reason


def test_invitation_admits_the_configured_number_of_nodes(store: InviteStore) -> None:
    request = make(store, uses=2)
    assert redeem(store, request, A, NOW) is None
    assert redeem(store, request, B, NOW) is None
    assert "used up" in reason(redeem(store, request, C, NOW))


def test_node_may_redeem_again_because_a_response_may_be_lost(store: InviteStore) -> None:
    request = make(store)
    assert redeem(store, request, A, NOW) is None
    assert redeem(store, request, A, NOW) is None
    assert "used up" in reason(redeem(store, request, B, NOW))


def test_invitation_expires(store: InviteStore) -> None:
    request = make(store, ttl_s=60)
    assert "expired" in reason(redeem(store, request, A, NOW + 60))
    assert redeem(store, request, A, NOW + 59) is None


def test_uses_and_expiry_survive_a_restart(store: InviteStore, directory: StateDir) -> None:
    request = make(store, uses=2)
    assert redeem(store, request, A, NOW) is None
    later = InviteStore(directory, random_bytes=os.urandom, clock=lambda: NOW)
    assert redeem(later, request, B, NOW) is None
    assert "used up" in reason(redeem(later, request, C, NOW))


def test_secret_is_not_stored(store: InviteStore, directory: StateDir) -> None:
    request = make(store)
    kept = (directory.path / INVITES).read_text()
    assert request.token_id.hex() in kept
    assert request.secret.hex() not in kept


def test_wrong_secret_is_refused_and_repeated_guesses_void_the_invitation(
    store: InviteStore,
) -> None:
    request = make(store)
    wrong = Request(request.token_id, bytes(16))
    for _ in range(invites.WRONG_GUESSES_MAX - 1):
        assert "secret is wrong" in reason(redeem(store, wrong, A, NOW))
    assert redeem(store, request, A, NOW) is None
    assert "secret is wrong" in reason(redeem(store, wrong, A, NOW))
    assert "too many wrong guesses" in reason(redeem(store, request, A, NOW))


def test_many_unknown_invitations_temporarily_block_all_redemptions(store: InviteStore) -> None:
    request = make(store, ttl_s=3600)
    unknown = Request(bytes(8), bytes(16))
    for _ in range(invites.UNKNOWN_MAX):
        refused = redeem(store, unknown, A, NOW)
        assert refused is not None
        assert refused.code is RefusalCode.TOKEN
    refused = redeem(store, request, A, NOW)
    assert refused is not None
    assert refused.code is RefusalCode.BUSY
    assert redeem(store, request, A, NOW + invites.UNKNOWN_WINDOW_S) is None


def test_open_invitations_are_bounded_and_expired_ones_do_not_count(
    store: InviteStore,
) -> None:
    for _ in range(invites.INVITES_MAX):
        make(store)
    with pytest.raises(DaemonError, match="are already open"):
        make(store)
    store.create(ttl_s=60, uses=1, now_s=NOW + 61)


@pytest.mark.parametrize(("ttl_s", "uses"), [(0, 1), (invites.TTL_S_MAX + 1, 1), (60, 0)])
def test_invitation_out_of_range_is_refused(store: InviteStore, ttl_s: int, uses: int) -> None:
    with pytest.raises(DaemonError, match="an invitation"):
        store.create(ttl_s=ttl_s, uses=uses, now_s=NOW)


def test_revoked_invitation_is_void_and_the_others_stay_valid(store: InviteStore) -> None:
    request, other = make(store), make(store, uses=2)
    assert redeem(store, other, A, NOW) is None
    shown = request.token_id.hex()[: invites.SHOWN_DIGITS]
    assert [(i.id, i.uses_left) for i in store.list_valid()] == [
        (shown, 1),
        (other.token_id.hex()[: invites.SHOWN_DIGITS], 1),
    ]
    assert store.revoke(shown) == ()
    assert "revoked" in reason(redeem(store, request, B, NOW))
    assert redeem(store, other, B, NOW) is None
    for nothing in ("", shown, "x"):
        with pytest.raises(DaemonError, match="no invitations"):
            store.revoke(nothing)
    assert store.revoke(other.token_id.hex()) == (A, B), (
        "the admitted nodes must be returned for eviction"
    )


def test_admission_closes_after_the_last_use_and_its_retry_window(
    store: InviteStore, clock: Clock
) -> None:
    assert redeem(store, make(store, ttl_s=600), A, NOW) is None
    assert store.is_open()
    clock.now_s += invites.RETRY_WINDOW_S
    assert not store.is_open()


def test_admission_is_open_only_while_an_invitation_is_valid(
    store: InviteStore, clock: Clock
) -> None:
    assert not store.is_open()
    make(store, ttl_s=60)
    assert store.is_open()
    clock.now_s = NOW + 60
    assert not store.is_open()
    assert store.list_valid() == []


def test_invitation_lifetime_is_unaffected_by_wall_clock_changes(
    directory: StateDir, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A board without a battery-backed clock may boot two weeks in the past."""
    passed_s = 100.0
    monkeypatch.setattr("time.time", lambda: NOW)
    monkeypatch.setattr("greedw_daemon.cluster.invites.boot_time_s", lambda: passed_s)
    store = InviteStore(directory, random_bytes=os.urandom, clock=invites.steady_clock())
    make(store, ttl_s=60)
    for set_to_s in (NOW + 14 * 86_400, NOW - 14 * 86_400):
        monkeypatch.setattr("time.time", lambda now=set_to_s: now)
        assert store.is_open()
        assert [invite.expires for invite in store.list_valid()] == [set_to_s + 60]
    passed_s += 60
    assert not store.is_open()


def test_restart_with_an_earlier_clock_does_not_extend_an_invitation_beyond_its_ttl(
    store: InviteStore, directory: StateDir
) -> None:
    request = make(store, ttl_s=60)
    past = NOW - 14 * 86_400
    later = InviteStore(directory, random_bytes=os.urandom, clock=lambda: past)
    assert "expired" in reason(redeem(later, request, A, past + 60))
    assert redeem(later, request, A, past + 59) is None
