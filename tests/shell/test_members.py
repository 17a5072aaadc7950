"""Cluster membership: init, invite, join and leave, with and without a running daemon."""

import signal
import socket
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from greedw_daemon.emulation.conditions import NodeConditions
from greedw_daemon.harness.cluster import LocalCluster, alive_members
from greedw_daemon.harness.lab import set_conditions
from greedw_p2p.cluster.invitation import Invitation, format_token
from greedw_p2p.config import Address
from greedw_p2p.ids import ClusterId

Form = Callable[..., LocalCluster]
Prepare = Callable[..., LocalCluster]
Run = Callable[..., Any]

WAIT_S = 60.0
SLOWDOWN = 100.0
"""Worker slowdown while machines join: a few rounds per second instead of about 100."""

UNISSUED = Invitation(ClusterId("c" * 32), b"i" * 8, b"s" * 16, (Address("127.0.0.1", 9),))
"""A well-formed invitation that no cluster issued."""


def invite(cluster: LocalCluster, greedw: Run) -> str:
    answer = greedw("invite", "--state-dir", cluster.first.state_dir)
    assert answer.code == 0, answer
    return str(answer.out.splitlines()[-1])


@pytest.mark.slow
def test_daemon_on_an_unprepared_directory_waits_for_init_and_join(
    prepare: Prepare, greedw: Run
) -> None:
    cluster = prepare("a", "b")
    cluster.start()
    first, second = cluster.daemons.values()
    assert first.status()["state"] == "unprepared"
    status = greedw("status", "--state-dir", first.state_dir)
    assert status.code == 0
    assert "unprepared" in status.out
    assert greedw("init", "--name", "lab", "--state-dir", first.state_dir).code == 0
    token = invite(cluster, greedw)
    joined = greedw("join", "--token-file", "-", "--state-dir", second.state_dir, given=token)
    assert joined.code == 0, joined
    cluster.wait_for_members(["a", "b"])


@pytest.mark.slow
def test_init_and_join_prepare_a_directory_before_its_daemon_starts(
    prepare: Prepare, greedw: Run
) -> None:
    cluster = prepare("a", "b")
    cluster.directory.mkdir(mode=0o700)
    first, second = cluster.daemons.values()
    prepared = greedw("init", "--name", "lab", "--state-dir", first.state_dir)
    assert prepared.code == 0, prepared
    assert f"greedwd --state-dir {first.state_dir}" in prepared.err
    cluster.start("a")
    cluster.wait_for_members(["a"])
    joined = greedw("join", invite(cluster, greedw), "--state-dir", second.state_dir)
    assert joined.code == 0, joined
    cluster.start("b")
    cluster.wait_for_members(["a", "b"])


@pytest.mark.slow
def test_invite_prints_only_the_token_on_stdout(pair: LocalCluster, greedw: Run) -> None:
    answer = greedw("invite", "--ttl", "15m", "--uses", 3, "--state-dir", pair.first.state_dir)
    assert answer.out.startswith("gw1-")
    assert len(answer.out.split()) == 1
    assert "only this machine can use the token" in answer.err  # these daemons listen on loopback
    as_json = greedw("invite", "--json", "--state-dir", pair.first.state_dir).json()
    assert as_json["schema"] == 1
    assert as_json["token"].startswith("gw1-")


@pytest.mark.slow
def test_join_reports_a_typo_in_the_token(greedw: Run, tmp_path: Path) -> None:
    token = format_token(UNISSUED)
    wrong = token[:-1] + ("q" if token[-1] != "q" else "p")
    answer = greedw("join", wrong, "--state-dir", tmp_path)
    assert answer.code == 5, answer
    assert "typ" in answer.err
    assert "Traceback" not in answer.err


@pytest.mark.slow
def test_join_reports_a_token_of_another_version(greedw: Run, tmp_path: Path) -> None:
    answer = greedw("join", "gw2" + format_token(UNISSUED)[3:], "--state-dir", tmp_path)
    assert answer.code == 6, answer
    assert "version" in answer.err
    assert "Traceback" not in answer.err


@pytest.mark.slow
def test_join_names_an_unreachable_address(greedw: Run, tmp_path: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as closed:
        port = closed.getsockname()[1]
    unreachable = replace(UNISSUED, addresses=(Address("127.0.0.1", port),))
    answer = greedw("join", format_token(unreachable), "--state-dir", tmp_path)
    assert answer.code == 4, answer
    assert f"127.0.0.1:{port}" in answer.err
    assert "Traceback" not in answer.err


@pytest.mark.slow
def test_single_use_token_is_refused_the_second_time(pair: LocalCluster, greedw: Run) -> None:
    token = invite(pair, greedw)
    for name, code in (("first", 0), ("second", 5)):
        answer = greedw("join", token, "--state-dir", pair.directory / name)
        assert answer.code == code, answer


@pytest.mark.slow
def test_revoked_invitation_is_refused(pair: LocalCluster, greedw: Run) -> None:
    where = ("--state-dir", pair.first.state_dir)

    def listed() -> set[str]:
        lines = greedw("invites", *where).out.splitlines()
        return {line.split()[0] for line in lines if "1 use left" in line}

    before = listed()
    token = invite(pair, greedw)
    (shown,) = listed() - before
    assert greedw("revoke", shown, *where).code == 0
    assert shown not in greedw("invites", *where).out
    assert greedw("join", token, "--state-dir", pair.directory / "late").code == 5


@pytest.mark.slow
def test_second_join_of_a_member_is_refused_and_changes_nothing(
    pair: LocalCluster, greedw: Run
) -> None:
    again = greedw("join", invite(pair, greedw), "--state-dir", pair.daemons["b"].state_dir)
    assert again.code != 0
    assert "already" in again.err
    founded = greedw("init", "--state-dir", pair.daemons["b"].state_dir)
    assert founded.code != 0
    assert "already" in founded.err
    assert alive_members(pair.first.status()) == ["a", "b"]


@pytest.mark.slow
def test_prepared_directory_is_refused_without_a_daemon_too(greedw: Run, tmp_path: Path) -> None:
    assert greedw("init", "--state-dir", tmp_path / "node").code == 0
    again = greedw("init", "--state-dir", tmp_path / "node")
    assert again.code != 0
    assert "already" in again.err
    assert str(tmp_path / "node") in again.err


@pytest.mark.parametrize("command", [["init"], ["join"]], ids=["init", "join"])
def test_file_in_place_of_the_state_directory_is_named(
    command: list[str], greedw: Run, tmp_path: Path
) -> None:
    path = tmp_path / "file"
    path.touch()
    arguments = command if command == ["init"] else [*command, format_token(UNISSUED)]
    answer = greedw(*arguments, "--state-dir", path)
    assert answer.code not in {0, 3}
    assert str(path) in answer.err
    assert "Traceback" not in answer.err


@pytest.mark.slow
def test_daemon_names_the_busy_port_and_exits_with_1(prepare: Prepare) -> None:
    cluster = prepare("a")
    cluster.directory.mkdir(mode=0o700)
    with socket.create_server(("127.0.0.1", 0)) as busy:
        cluster.first.listen = f"127.0.0.1:{busy.getsockname()[1]}"
        cluster.first.start()
        assert cluster.first.wait(20) == 1
    assert cluster.first.listen in cluster.first.log()
    assert "Traceback" not in cluster.first.log()


def test_daemon_refuses_a_file_in_place_of_its_directory(prepare: Prepare) -> None:
    cluster = prepare("a")
    cluster.directory.mkdir(mode=0o700)
    cluster.first.state_dir.touch()
    cluster.first.start()
    assert cluster.first.wait(20) == 78
    assert str(cluster.first.state_dir) in cluster.first.log()
    assert "Traceback" not in cluster.first.log()


def test_second_daemon_on_a_directory_is_refused_and_the_first_keeps_running(
    pair: LocalCluster, prepare: Prepare
) -> None:
    other = prepare("c")
    other.directory.mkdir(mode=0o700)
    other.first.state_dir = pair.first.state_dir
    other.first.start()
    assert other.first.wait(20) not in {None, 0}
    assert str(pair.first.state_dir) in other.first.log()
    assert alive_members(pair.first.status()) == ["a", "b"]


@pytest.mark.slow
def test_signal_makes_a_daemon_leave_cleanly(form: Form) -> None:
    cluster = form("a", "b", "c")
    staying = ["a", "b", "c"]
    for name, number in (("b", signal.SIGTERM), ("a", signal.SIGINT)):
        leaver = cluster.daemons[name]
        leaver.signal(number)
        assert leaver.wait(30) == 0
        staying.remove(name)
        cluster.wait_for_members(staying)
        assert "Traceback" not in leaver.log()
        assert not (leaver.state_dir / "control.sock").exists()


def two_members_and_a_third_machine(prepare: Prepare, greedw: Run) -> LocalCluster:
    cluster = prepare("a", "b", "c")
    set_conditions(cluster, dict.fromkeys(cluster.daemons, NodeConditions(slowdown=SLOWDOWN)))
    cluster.start()
    first, second, _ = cluster.daemons.values()
    first.call("init", name="lab")
    joined = greedw("join", invite(cluster, greedw), "--state-dir", second.state_dir)
    assert joined.out.startswith('This machine is now a member of "lab" (2 members).\n'), joined
    return cluster


@pytest.mark.slow
def test_machine_that_joins_during_a_job_catches_up_and_computes_with_the_others(
    prepare: Prepare, greedw: Run
) -> None:
    cluster = two_members_and_a_third_machine(prepare, greedw)
    first, _, third = cluster.daemons.values()
    trained = greedw(
        "train", "mnist-2nn", "--epochs", 1000, "--detach", "--state-dir", first.state_dir
    )
    job = trained.out.strip()
    joined = greedw("join", invite(cluster, greedw), "--state-dir", third.state_dir)
    assert joined.code == 0, joined
    assert 'is now a member of "lab"' in joined.out or f"job {job}" in joined.out, joined
    cluster.wait_for_members(["a", "b", "c"])

    def computes() -> bool:
        status = third.status()
        mine = next(m for m in status["members"] if m["is_self"])
        return bool(mine["share"] > 0 and mine["compute_ms"] > 0)

    cluster.wait_for(computes, WAIT_S, "the joiner to compute", log_source=third)
    (running,) = third.status()["jobs"]
    assert (running["id"], running["state"]) == (job, "running")
    assert greedw("stop", "--state-dir", first.state_dir).code == 0

    def final_digests() -> set[str]:
        (ended,) = first.status()["jobs"]
        return set(ended["digests"].values()) if len(ended["digests"]) == 3 else set()

    cluster.wait_for(lambda: len(final_digests()) == 1, WAIT_S, "all to have the same state")


@pytest.mark.slow
def test_last_member_to_leave_reports_that_the_cluster_no_longer_exists(
    form: Form, greedw: Run
) -> None:
    cluster = form("a", "b")
    first_lines = [
        greedw("leave", "--state-dir", daemon.state_dir).out.splitlines()[0]
        for daemon in cluster.daemons.values()
    ]
    assert first_lines == [
        "This machine left the cluster; the other members continue.",
        "This machine was the last member: the cluster no longer exists.",
    ]


@pytest.mark.slow
def test_loopback_daemon_warns_of_remote_members_and_refuses_to_join_them(
    prepare: Prepare, greedw: Run
) -> None:
    cluster = two_members_and_a_third_machine(prepare, greedw)
    first, second, third = cluster.daemons.values()
    cluster.wait_for_members(["a", "b"])
    # With this address the node appears remote to the others, but it still connects to them.
    first.environment["GREEDW_ADVERTISE"] = "192.0.2.14"
    first.signal(signal.SIGTERM)
    first.wait(20)
    cluster.start("a")
    cluster.wait_for_members(["a", "b"])
    assert "UNREACHABLE" in greedw("status", "--state-dir", second.state_dir).out
    assert "UNREACHABLE" not in greedw("status", "--state-dir", first.state_dir).out
    second.kill()
    cluster.start("b")
    assert "other members cannot dial this node" in second.log()
    refused = greedw("join", invite(cluster, greedw), "--state-dir", third.state_dir)
    assert refused.code == 6, refused
    assert "--listen 0.0.0.0" in refused.err
