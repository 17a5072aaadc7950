"""``greedw topology --explain`` and ``greedw plan``, as text and as JSON, over a control socket."""

import asyncio
import json
import threading
from collections.abc import Callable, Generator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, cast

import pytest
import uvloop

from greedw_daemon.control.call import routes_by_name
from greedw_daemon.control.server import ControlServer
from greedw_daemon.rpc.node_calls import NodeCalls
from greedw_daemon.runtime import NodeRuntime
from greedw_p2p.description.mode import PlanStyle
from greedw_p2p.errors import Exit
from greedw_p2p.plan.explain.snapshot import ClusterSnapshot
from greedw_p2p.plan.view import View, Workload
from tests.support.routers import view_behind_routers
from tests.support.views import NBYTES, view_of

Run = Callable[..., Any]
WAIT_S = 20
ONE_SLOW = [(200.0, 200.0)] * 5 + [(20.0, 40.0)]


def snapshot_of(view: View) -> ClusterSnapshot:
    names = {node: f"lab-{int(node, 16)}" for node in view.members}
    ages_us = {(cell.writer, cell.peer): 3_000_000 for cell in view.links}
    return ClusterSnapshot(view, view.root, names, ages_us)


class FakeRuntime:
    """The part of a runtime that the plan-related calls need."""

    def __init__(self, snapshot: ClusterSnapshot) -> None:
        self._snapshot = snapshot

    def cluster_snapshot(self) -> ClusterSnapshot:
        return self._snapshot


@contextmanager
def serving(directory: Path, view: View) -> Generator[None]:
    """Serve the plan-related calls on a control socket, in a separate thread."""
    runtime = cast("NodeRuntime", FakeRuntime(snapshot_of(view)))
    routes = routes_by_name(NodeCalls(lambda: runtime).routes())
    loop, stop, is_open = uvloop.new_event_loop(), asyncio.Event(), threading.Event()

    async def answer(name: str, arguments: dict[str, Any]) -> dict[str, Any]:
        if name == "starting":
            return {"schema": 1, "text": ""}
        return await routes[name].answer(arguments)

    async def run() -> None:
        server = ControlServer(directory, answer)
        await server.open()
        is_open.set()
        await stop.wait()
        await server.close()

    thread = threading.Thread(target=loop.run_until_complete, args=(run(),))
    thread.start()
    try:
        assert is_open.wait(WAIT_S)
        yield
    finally:
        loop.call_soon_threadsafe(stop.set)
        thread.join(WAIT_S)
        loop.run_until_complete(loop.shutdown_default_executor())
        loop.close()


def run_command(
    greedw: Run, directory: Path, view: View, *arguments: str, command: str = "topology"
) -> Any:
    with serving(directory, view):
        return greedw(command, *arguments, "--state-dir", directory)


# -- explain --------------------------------------------------------------------------------------


def test_explanation_starts_with_the_predicted_time_and_the_bottleneck(
    greedw: Run, tmp_path: Path
) -> None:
    answer = run_command(greedw, tmp_path, view_of(ONE_SLOW), "--explain")
    assert (answer.code, answer.err) == (0, "")
    first, limit, bound, *rest = answer.out.splitlines()
    assert first.startswith("Plan: one ")
    assert " s for 6.65 MB per round, 1.0" in first
    assert limit.startswith(
        "Bottleneck: the uplink of lab-5, which carries 1 x the payload at 20 Mbit/s in 2."
    )
    assert bound.endswith("the slowest node must send and receive the payload once.")
    assert any("─" in line for line in rest[:8])
    hops = [
        line.split() for line in rest if line.startswith("lab-") and line.split()[1][:4] == "lab-"
    ]
    assert len(hops) == 10
    assert hops[0][0] == "lab-5"
    assert hops[0][2:8] == ["20", "Mbit/s", "probe", "3.0", "s", "0.10"]
    assert hops[0][-2:] == ["100", "%"]


def test_explanation_lists_the_alternatives_and_defines_its_terms(
    greedw: Run, tmp_path: Path
) -> None:
    out = run_command(greedw, tmp_path, view_of(ONE_SLOW), "--explain").out
    for name in ("(current)", "ring", "star", "sharded-star", "chain", "2 trees"):
        assert name in out
    assert "probe: measured with dedicated probes" in out
    assert "traffic: measured on transfers that this link or node limited" in out
    assert "assumed:" not in out


def test_explanation_notes_that_the_job_requested_the_plan(greedw: Run, tmp_path: Path) -> None:
    view = view_of([(200.0, 200.0)] * 6, traffic=Workload(NBYTES, PlanStyle.STAR))
    out = run_command(greedw, tmp_path, view, "--explain").out
    assert (
        out.splitlines()[-1]
        == "The job requests the star plan; the others are shown for comparison."
    )
    assert (
        "The job requests" not in run_command(greedw, tmp_path, view_of(ONE_SLOW), "--explain").out
    )


def test_explanation_of_a_node_shows_its_position_and_alternative_positions(
    greedw: Run, tmp_path: Path
) -> None:
    lines = run_command(greedw, tmp_path, view_of(ONE_SLOW), "--explain", "lab-5").out.splitlines()
    assert lines[0].startswith("lab-5 is a leaf under lab-")
    assert lines[0].endswith("Bandwidth: 20 Mbit/s up, 40 Mbit/s down, the lowest in the cluster.")
    moved = lines.index(next(line for line in lines if line.startswith("lab-5 moved")))
    assert lines[moved + 1].startswith("below lab-")
    assert not any("─" in line for line in lines)


def test_explanation_of_several_stripes_shows_the_stripes_of_each_hop(
    greedw: Run, tmp_path: Path
) -> None:
    view = view_of([(200.0, 200.0)] * 4, traffic=Workload(NBYTES, PlanStyle.RING))
    out = run_command(greedw, tmp_path, view, "--explain").out
    assert out.startswith("Plan: 4 ring stripes. ")
    assert "(and 3 more with equal load)" in out
    [ring] = [line.split(" > ") for line in out.splitlines() if " > " in line]
    assert (sorted(ring[1:]), ring[0]) == ([f"lab-{n}" for n in range(4)], ring[-1])
    hops = [line for line in out.splitlines() if line.startswith("lab-") and " 1.50 x " in line]
    assert sum(line.endswith(" all") for line in hops) == 4
    out = run_command(greedw, tmp_path, view, "--explain", "lab-1").out
    assert out.startswith("lab-1 is the root of 1 and an inner node of 3 of 4 stripes. Bandwidth: ")


def test_json_explanation_is_one_object_with_all_sections(greedw: Run, tmp_path: Path) -> None:
    answer = run_command(greedw, tmp_path, view_of(ONE_SLOW), "--explain", "--json")
    report = json.loads(answer.out)
    assert report["schema"] == 1
    assert report["node"] is None
    assert report["nbytes"] == NBYTES
    assert report["plan"]["limit"]["part"] == "uplink"
    assert report["plan"]["limit"]["nodes"] == ["lab-5"]
    assert set(report["plan"]["stripes"][0]) == {"percent", "root", "up", "down"}
    assert set(report["hops"][0]["rate"]) == {"mbit", "source", "age_ms"}
    assert [other["is_in_force"] for other in report["alternatives"]].count(True) == 1


# -- plan -----------------------------------------------------------------------------------------


def test_forecast_shows_the_new_plan_next_to_the_current_one(greedw: Run, tmp_path: Path) -> None:
    answer = run_command(greedw, tmp_path, view_of(ONE_SLOW), "--without", "lab-5", command="plan")
    assert (answer.code, answer.err) == (0, "")
    lines = answer.out.splitlines()
    assert lines[0].startswith("If lab-5 left, the plan would be ")
    assert not any("lab-5" in line for line in lines[2:5])
    now, after = (
        next(line for line in lines if line.startswith(f"{word} ")) for word in ("now", "after")
    )
    assert "the uplink of lab-5, 20 Mbit/s, 1 x" in now
    assert "lab-5" not in after
    assert any(line.startswith("removed ") and "lab-5" in line for line in lines)
    assert lines[-1] == "All times are for a payload of 6.65 MB per round. Nothing was changed."


def test_forecast_lists_all_changes_and_reports_an_unchanged_plan(
    greedw: Run, tmp_path: Path
) -> None:
    view = view_of(ONE_SLOW, traffic=Workload())
    changes = ["--rate", "lab-5:25", "--rate", "lab-0:190"]
    out = run_command(greedw, tmp_path, view, *changes, command="plan").out
    first = (
        "If lab-5 had 25 Mbit/s in each direction and lab-0 had 190 Mbit/s in each direction, the "
        "plan would remain"
    )
    assert out.startswith(first)
    assert "No edge would change." in out
    assert "for the default payload of 8.39 MB. Nothing was changed." in out


def test_plan_without_options_shows_the_current_plan(greedw: Run, tmp_path: Path) -> None:
    answer = run_command(greedw, tmp_path, view_of(ONE_SLOW), command="plan")
    assert (answer.code, answer.err) == (0, "")
    first, _, *lines = answer.out.splitlines()
    assert first.startswith("The plan is one ")
    assert any("─" in line for line in lines[:3])
    assert [line.split()[0] for line in lines if line.startswith(("now", "after"))] == ["now"]
    assert lines[-1] == "All times are for a payload of 6.65 MB per round."


def test_forecast_assumes_that_an_added_machine_is_outbound_only(
    greedw: Run, tmp_path: Path
) -> None:
    view = view_behind_routers(view_of([(200.0, 200.0)] * 3), (1, 2))
    out = run_command(greedw, tmp_path, view, "--add", "1:100", command="plan").out
    last = "Added machines are assumed to accept no inbound connections, like lab-1 and lab-2."
    assert out.splitlines()[-1] == last
    partitioned = run_command(greedw, tmp_path, view, "--without", "lab-0", command="plan")
    assert partitioned.code == Exit.FAILED
    assert "no tree connects lab-1, lab-2" in partitioned.err


def test_json_forecast_has_both_plans_and_the_changes(greedw: Run, tmp_path: Path) -> None:
    answer = run_command(
        greedw, tmp_path, view_of(ONE_SLOW), "--without", "lab-5", "--json", command="plan"
    )
    report = json.loads(answer.out)
    assert report["schema"] == 1
    assert report["changes"] == ["drop=lab-5"]
    assert report["kept_ms"] is None
    assert report["after"]["predicted_ms"] < report["before"]["predicted_ms"]
    assert report["after"]["bound_ms"] < report["before"]["bound_ms"]
    assert ["lab-5" in pair for pair in report["removed"]].count(True) == 1


# -- usage errors ----------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("command", "arguments", "message"),
    [
        ("topology", ("--explain", "pi"), "no member is named 'pi'"),
        ("plan", ("--without", "pi"), "no member is named 'pi'"),
        ("plan", ("--rate", "lab-1:fast"), "is not a bandwidth"),
        ("plan", ("--add", "quick:100"), "is not a speed"),
    ],
)
def test_unknown_node_or_change_is_a_usage_error_with_a_hint(
    command: str, arguments: tuple[str, ...], message: str, greedw: Run, tmp_path: Path
) -> None:
    answer = run_command(greedw, tmp_path, view_of(ONE_SLOW), *arguments, command=command)
    assert (answer.code, answer.out) == (Exit.WRONG_USAGE, "")
    assert message in answer.err
    assert "the members are lab-0" in answer.err or "use --without NODE; --rate" in answer.err


@pytest.mark.parametrize(
    "arguments", [("topology", "lab-1"), ("plan", "--without"), ("plan", "lab-1")]
)
def test_invalid_option_combinations_are_rejected(
    arguments: tuple[str, ...], greedw: Run, tmp_path: Path
) -> None:
    answer = greedw(*arguments, "--state-dir", tmp_path)
    assert (answer.code, answer.out) == (Exit.WRONG_USAGE, "")
