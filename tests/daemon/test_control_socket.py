import asyncio
import contextlib
import json
import os
import socket
import stat
from collections.abc import Awaitable, Callable, Coroutine
from pathlib import Path
from typing import Any

import pytest
import uvloop

from greedw_daemon.cluster.state_dir import CONTROL_SOCKET, StateDir
from greedw_daemon.control import calls, offline
from greedw_daemon.control import client as control_client
from greedw_daemon.control import server as control_server
from greedw_daemon.control.call import Call
from greedw_daemon.control.job_calls import SubmitTraining
from greedw_daemon.control.offline import prepare_init, prepare_join
from greedw_daemon.control.server import LINE_BYTES_MAX, ControlServer
from greedw_daemon.harness.process import RawClient
from greedw_daemon.jobs.job_request import JobRequest
from greedw_p2p.errors import ConfigError, DaemonError

Scenario = Callable[[ControlServer], Coroutine[Any, Any, None]]


async def handle_call(name: str, arguments: dict[str, Any]) -> dict[str, Any]:
    match name:
        case "echo":
            return arguments
        case "slow":
            await asyncio.sleep(60)
        case "refuse":
            raise DaemonError("refused here", hint="try there", exit_code=5)
        case "misconfigured":
            raise ConfigError("set wrongly", hint="set it rightly")
        case _:
            raise ZeroDivisionError
    raise AssertionError


def serve(directory: Path, scenario: Scenario) -> None:
    async def main() -> None:
        server = ControlServer(directory, handle_call)
        await server.open()
        try:
            async with asyncio.timeout(20):
                await scenario(server)
        finally:
            await server.close()

    uvloop.run(main())
    assert not (directory / CONTROL_SOCKET).exists()


async def call(directory: Path, name: str, timeout_s: float = 30, **arguments: object) -> Any:
    client = RawClient(directory, timeout_s)
    return await asyncio.to_thread(lambda: client.call(name, **arguments))


async def raises(calling: Awaitable[Any]) -> DaemonError:
    with pytest.raises(DaemonError) as caught:
        await calling
    return caught.value


def error_of_a_close_during(directory: Path, request: Call[Any]) -> DaemonError:
    """Return the error of a call whose server closes while handling it."""

    async def main() -> DaemonError:
        started = asyncio.Event()

        async def work(_name: str, _arguments: dict[str, Any]) -> dict[str, Any]:
            started.set()
            await asyncio.sleep(60)
            raise AssertionError

        server = ControlServer(directory, work)
        await server.open()
        async with asyncio.timeout(20):
            calling = asyncio.ensure_future(
                raises(asyncio.to_thread(RawClient(directory, 30).send, request))
            )
            await started.wait()
            await server.close()
            return await calling

    return uvloop.run(main())


def test_call_returns_the_handlers_result(tmp_path: Path) -> None:
    async def scenario(_: ControlServer) -> None:
        assert await call(tmp_path, "echo", text="grüß\nGott", number=3) == {
            "text": "grüß\nGott",
            "number": 3,
        }

    serve(tmp_path, scenario)


def test_errors_keep_message_hint_and_exit_code(tmp_path: Path) -> None:
    async def scenario(_: ControlServer) -> None:
        refused = await raises(call(tmp_path, "refuse"))
        assert (str(refused), refused.hint, refused.exit_code) == ("refused here", "try there", 5)
        wrong = await raises(call(tmp_path, "misconfigured"))
        assert (str(wrong), wrong.hint, wrong.exit_code) == ("set wrongly", "set it rightly", 1)

    serve(tmp_path, scenario)


def test_handler_bug_is_returned_as_an_error_and_the_server_continues(tmp_path: Path) -> None:
    async def scenario(_: ControlServer) -> None:
        error = await raises(call(tmp_path, "bug"))
        assert "internal error of the daemon: ZeroDivisionError" in str(error)
        assert await call(tmp_path, "echo", still=1) == {"still": 1}

    serve(tmp_path, scenario)


def test_socket_is_private_and_works_below_a_path_longer_than_a_socket_address(
    tmp_path: Path,
) -> None:
    directory = tmp_path / ("long-" * 12) / ("path-" * 12)
    directory.mkdir(parents=True)
    assert len(str(directory / CONTROL_SOCKET)) > 120

    async def scenario(_: ControlServer) -> None:
        found = (directory / CONTROL_SOCKET).stat()
        assert stat.S_ISSOCK(found.st_mode)
        assert stat.S_IMODE(found.st_mode) == 0o600
        assert await call(directory, "echo", far=True) == {"far": True}

    serve(directory, scenario)


def test_slow_call_does_not_block_other_calls(tmp_path: Path) -> None:
    async def scenario(_: ControlServer) -> None:
        error = await raises(call(tmp_path, "slow", timeout_s=0.2))
        assert error.exit_code == 4
        assert "did not answer 'slow' within 0.2 s" in str(error)
        _reader, writer = await asyncio.open_unix_connection(str(tmp_path / CONTROL_SOCKET))
        writer.write(b'{"call": "slow"}\n')
        for number in range(5):
            assert await call(tmp_path, "echo", number=number) == {"number": number}
        writer.close()

    serve(tmp_path, scenario)


def test_timeout_during_startup_reports_the_daemons_progress(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(control_client, "_PROGRESS_TIMEOUT_S", 30.0)
    progress = ["greedwd is compiling its kernels, the first time only: 2 of 5"]

    async def work(name: str, _: dict[str, Any]) -> dict[str, Any]:
        if name == "starting":
            return {"text": progress[0]}
        await asyncio.sleep(60)
        raise AssertionError

    async def main() -> None:
        server = ControlServer(tmp_path, work)
        await server.open()
        error = await raises(call(tmp_path, "status", timeout_s=0.2))
        assert str(error).endswith(f"within 0.2 s: {progress[0]}")
        assert (error.hint, error.exit_code) == ("try again later", 4)
        progress[0] = ""
        error = await raises(call(tmp_path, "status", timeout_s=0.2))
        assert str(error).endswith("within 0.2 s")
        await server.close()

    uvloop.run(main())


def test_closing_the_server_cancels_calls_and_fails_their_clients(tmp_path: Path) -> None:
    error = error_of_a_close_during(tmp_path, calls.GetStatus())
    assert (str(error), error.exit_code) == (
        "the daemon closed the connection before responding",
        3,
    )


@pytest.mark.parametrize("turns", range(1, 6))
def test_closing_the_server_closes_a_connection_that_has_just_arrived(
    tmp_path: Path, turns: int
) -> None:
    async def scenario(server: ControlServer) -> None:
        with socket.socket(socket.AF_UNIX) as client:
            client.setblocking(False)
            client.connect(str(tmp_path / CONTROL_SOCKET))
            for _ in range(turns):
                await asyncio.sleep(0)
            await server.close()
            with contextlib.suppress(ConnectionResetError):  # it had not been accepted
                assert await asyncio.get_running_loop().sock_recv(client, 1) == b""

    serve(tmp_path, scenario)


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        (b"not json\n", "cannot be read"),
        (b"[1, 2]\n", "cannot be read"),
        (b'{"call": 3}\n', "cannot be read"),
        (b'{"call": "echo", "args": []}\n', "cannot be read"),
        (b"[" * 60_000 + b"\n", "cannot be read"),
        (b"x" * (2 * LINE_BYTES_MAX) + b"\n", "too long"),
        (b"body 99999999999\n", "too long"),
    ],
)
def test_malformed_request_gets_an_error_response(
    tmp_path: Path, line: bytes, expected: str
) -> None:
    async def scenario(_: ControlServer) -> None:
        reader, writer = await asyncio.open_unix_connection(str(tmp_path / CONTROL_SOCKET))
        writer.write(line)
        error = json.loads(await reader.readline())
        assert error["ok"] is False
        assert expected in error["error"]["message"]
        writer.close()
        assert await call(tmp_path, "echo") == {}

    serve(tmp_path, scenario)


def test_idle_connection_is_closed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(control_server, "IDLE_S", 0.05)

    async def scenario(_: ControlServer) -> None:
        reader, writer = await asyncio.open_unix_connection(str(tmp_path / CONTROL_SOCKET))
        assert await reader.read() == b""
        writer.close()

    serve(tmp_path, scenario)


def test_connections_are_bounded(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(control_server, "CONNECTIONS_MAX", 2)

    async def scenario(_: ControlServer) -> None:
        opened = [
            await asyncio.open_unix_connection(str(tmp_path / CONTROL_SOCKET)) for _ in range(3)
        ]
        assert await opened[2][0].read() == b""
        opened[0][1].write(b'{"call": "echo"}\n')
        assert json.loads(await opened[0][0].readline())["ok"] is True
        for pair in opened:
            pair[1].close()

    serve(tmp_path, scenario)


def test_train_call_warns_that_the_job_may_be_lost_when_the_daemon_exits(
    tmp_path: Path,
) -> None:
    error = error_of_a_close_during(tmp_path, SubmitTraining(JobRequest(kind="mnist-2nn")))
    assert "confirm that the job had started" in str(error)
    assert "start it again" in error.hint


def test_connection_from_another_user_is_refused(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario(_: ControlServer) -> None:
        monkeypatch.setattr(os, "geteuid", lambda: 12_345)
        monkeypatch.setattr(control_server, "ROOT", 12_346)
        error = await raises(call(tmp_path, "echo"))
        assert "closed the connection" in str(error)
        monkeypatch.undo()
        assert await call(tmp_path, "echo") == {}

    serve(tmp_path, scenario)


def test_stale_socket_of_a_killed_daemon_is_replaced(tmp_path: Path) -> None:
    with socket.socket(socket.AF_UNIX) as dead:
        dead.bind(str(tmp_path / CONTROL_SOCKET))
    client = RawClient(tmp_path, 1)
    assert not client.is_running()
    with pytest.raises(DaemonError) as caught:
        client.call("status")
    assert caught.value.exit_code == 3

    async def scenario(_: ControlServer) -> None:
        assert await call(tmp_path, "echo", new=1) == {"new": 1}

    serve(tmp_path, scenario)


@pytest.mark.parametrize("place", ["missing", "missing/deeper", "file"])
def test_call_without_a_daemon_explains_how_to_start_one(tmp_path: Path, place: str) -> None:
    (tmp_path / "file").touch()
    with pytest.raises(DaemonError, match=f"no daemon is running on {tmp_path / place}") as caught:
        RawClient(tmp_path / place, 1).call("status")
    assert caught.value.exit_code == 3
    option = f"--state-dir {tmp_path / place}"
    assert (
        caught.value.hint == f"start it: greedw up {option}; or in the foreground: greedwd {option}"
    )


def test_unparsable_response_is_reported_as_a_version_mismatch(tmp_path: Path) -> None:
    with socket.socket(socket.AF_UNIX) as other:
        other.bind(str(tmp_path / CONTROL_SOCKET))
        other.listen()

        async def scenario() -> None:
            calling = asyncio.ensure_future(raises(call(tmp_path, "status")))
            connection, _ = await asyncio.to_thread(other.accept)
            connection.sendall(b'{"fine": true}\n')
            error = await calling
            assert error.exit_code == 6
            assert "another version" in error.hint
            connection.close()

        asyncio.run(scenario())


def test_init_without_a_daemon_succeeds_only_once(tmp_path: Path) -> None:
    prepare_init(tmp_path, "the-lab", name="a")
    with pytest.raises(DaemonError, match="already belongs to the cluster the-lab") as caught:
        prepare_init(tmp_path, "other")
    assert caught.value.exit_code == 6
    assert str(tmp_path) in str(caught.value)
    with StateDir.open(tmp_path) as directory:
        record = directory.cluster()
        assert record is not None
        assert record.founder
        assert (record.name, directory.identity.name) == ("the-lab", "a")


@pytest.mark.parametrize("name", ["", "the lab", "lab\n", "\x1b[31mlab", "-lab", "a" * 65])
def test_invalid_cluster_name_is_rejected(tmp_path: Path, name: str) -> None:
    with pytest.raises(DaemonError, match="is not a valid cluster name") as caught:
        prepare_init(tmp_path, name)
    assert caught.value.exit_code == 2
    assert "letters, digits" in caught.value.hint
    assert "\n" not in str(caught.value)
    assert "\x1b" not in str(caught.value)
    with StateDir.open(tmp_path) as directory:
        assert directory.cluster() is None


def test_offline_init_is_refused_while_a_process_holds_the_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(offline, "STARTING_S", 0.2)
    with StateDir.open(tmp_path), pytest.raises(DaemonError, match=f"by process {os.getpid()}"):
        prepare_init(tmp_path, "lab")


def test_join_with_a_mistyped_token_fails_without_waiting_and_writes_no_cluster(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delattr(asyncio.BaseEventLoop, "call_at")  # any sleep or timeout then raises
    with pytest.raises(DaemonError) as caught:
        prepare_join(tmp_path, "gw1-qqqq")
    assert caught.value.exit_code == 5
    with StateDir.open(tmp_path) as directory:
        assert directory.cluster() is None


def test_client_disconnect_cancels_only_listed_calls(tmp_path: Path) -> None:
    started, ended, finished = (asyncio.Event() for _ in range(3))

    async def wait(name: str, _: dict[str, Any]) -> dict[str, Any]:
        started.set()
        try:
            await asyncio.sleep(60 if name == "train" else 0.1)
        except asyncio.CancelledError:
            ended.set()
            raise
        finished.set()
        return {}

    async def main() -> None:
        server = ControlServer(tmp_path, wait, [SubmitTraining, calls.Stop, calls.LeaveCluster])
        await server.open()
        async with asyncio.timeout(20):
            for name in ("train", "leave"):
                _, writer = await asyncio.open_unix_connection(str(tmp_path / CONTROL_SOCKET))
                writer.write(json.dumps({"call": name}).encode() + b"\n")
                started.clear()
                await started.wait()
                writer.close()
            await ended.wait()
            await finished.wait()
        await server.close()

    uvloop.run(main())


def test_long_running_call_sends_keepalives(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(control_server, "KEEPALIVE_S", 0.05)
    may_end = asyncio.Event()

    async def take_long(name: str, _: dict[str, Any]) -> dict[str, Any]:
        await may_end.wait()
        return {"called": name}

    async def main() -> None:
        server = ControlServer(
            tmp_path, take_long, [SubmitTraining, calls.Stop, calls.LeaveCluster]
        )
        await server.open()
        async with asyncio.timeout(20):
            streams = {}
            for name in ("init", "train", "stop"):
                streams[name] = await asyncio.open_unix_connection(str(tmp_path / CONTROL_SOCKET))
                streams[name][1].write(json.dumps({"call": name}).encode() + b"\n")
            calling = asyncio.ensure_future(call(tmp_path, "train"))
            for name in ("train", "stop"):
                assert await streams[name][0].readexactly(10) == 10 * b" "
            may_end.set()
            assert await calling == {"called": "train"}
            assert await streams["init"][0].readexactly(1) == b"{"
        for _, writer in streams.values():
            writer.close()
        await server.close()

    uvloop.run(main())
