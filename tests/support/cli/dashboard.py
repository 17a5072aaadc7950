"""A daemon with fixed replies, and the page that ``greedw web`` shows for it."""

import asyncio
import threading
from collections.abc import Generator, Mapping
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any

import msgspec
import uvloop

from greedw_cli.status_details import JobDetails, NodeDetails
from greedw_cli.web.command import DashboardPage
from greedw_cli.web.view import DashboardView
from greedw_daemon.control import calls
from greedw_daemon.control.client import ControlClient
from greedw_daemon.control.server import ControlServer
from greedw_daemon.events.feed import EventFeed
from greedw_daemon.rpc.events import handle_events_call
from greedw_p2p.cluster.node.status import MemberStatus, NodeState, TopologyStatus
from greedw_p2p.errors import DaemonError

LIMIT_S = 20.0


def member(name: str, **changes: Any) -> MemberStatus:
    default = MemberStatus(
        id=name,  # type: ignore[arg-type]
        name=name,
        incarnation=1,
        address="192.0.2.1:7946",
        state="alive",
        heard_ms=100,
        is_leader=False,
        is_self=name == "desk",
        committed=8,
        share=64,
        compute_ms=10.0,
        wait_ms=1.0,
        transfer_ms=3.0,
        sent_bytes=1000,
    )
    return msgspec.structs.replace(default, **changes)


def node(*jobs: JobDetails, **changes: Any) -> NodeDetails:
    default = NodeDetails(
        node="desk",  # type: ignore[arg-type]
        name="desk",
        incarnation=1,
        address="192.0.2.1:7946",
        cluster="home",
        lineage="0" * 32,
        state=NodeState.MEMBER,
        committed=8,
        leader="desk",
        quorum=2,
        hears_quorum=True,
        pause="",
        members=(member("desk"), member("attic"), member("pi", share=9)),
        jobs=jobs,
        topology=TopologyStatus(0, None, (), {}, None, None, 0, 0),
    )
    return msgspec.structs.replace(default, **changes)


@contextmanager
def daemon(directory: Path, answers: Mapping[str, Any], feed: EventFeed) -> Generator[None]:
    """Serve fixed responses and the feed on a control socket; all other calls fail."""

    async def answer(name: str, arguments: dict[str, Any]) -> dict[str, Any]:
        if name == "events":
            return await calls.GetEvents.handled_by(partial(handle_events_call, feed)).answer(
                arguments
            )
        if name not in answers:
            raise DaemonError("no plan")
        return dict(answers[name])

    async def serve() -> None:
        server = ControlServer(directory, answer)
        await server.open()
        is_open.set()
        await stop.wait()
        await server.close()

    loop, stop, is_open = uvloop.new_event_loop(), asyncio.Event(), threading.Event()
    thread = threading.Thread(target=loop.run_until_complete, args=(serve(),))
    thread.start()
    assert is_open.wait(LIMIT_S)
    try:
        yield
    finally:
        loop.call_soon_threadsafe(stop.set)
        thread.join(LIMIT_S)
        loop.close()


def answers_of(seen: NodeDetails, version: str = "1") -> dict[str, dict[str, Any]]:
    status = msgspec.to_builtins(seen) | {"version": version, "build": "0123"}
    return {"status": status, "burden": {"burden": None}}


def page_of(directory: Path) -> str:
    return DashboardPage(
        DashboardView(directory, ControlClient(directory, LIMIT_S, starting_s=0))
    )().decode()
