"""``greedw topology --explain`` and ``greedw plan``, as text and as JSON, over a control socket."""

import asyncio
import json
import threading
from collections.abc import Callable, Generator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, cast

import pytest

from greedw_daemon.control.server import ControlServer
from greedw_daemon.rpc.calls import NodeCalls
from greedw_daemon.runtime import NodeRuntime
from greedw_p2p.errors import Exit
from greedw_p2p.explain.snapshot import ClusterSnapshot
from greedw_p2p.jobs.spec import PlanStyle
from greedw_p2p.testing.routers import view_behind_routers
from greedw_p2p.testing.views import NBYTES, view_of
from greedw_p2p.view import Traffic, View

Run = Callable[..., Any]
WAIT_S = 20
ONE_SLOW = [(200.0, 200.0)] * 5 + [(20.0, 40.0)]


def survey_of(view: View) -> ClusterSnapshot:
    names = {node: f"lab-{int(node, 16)}" for node in view.members}
    ages_us = {(cell.writer, cell.peer): 3_000_000 for cell in view.links}
    return ClusterSnapshot(view, view.root, names, ages_us)


class Surveyed:
    """The part of a runtime that the calls about plans need."""

    def __init__(self, survey: ClusterSnapshot) -> None:
        self._survey = survey

    def survey(self) -> ClusterSnapshot:
        return self._survey


@contextmanager
def serving(directory: Path, view: View) -> Generator[None]:
    """Serve the calls about plans on a control socket, in a thread of its own."""
    runtime = cast("NodeRuntime", Surveyed(survey_of(view)))
    calls = NodeCalls(lambda: runtime).by_name()
    loop, stop, is_open = asyncio.new_event_loop(), asyncio.Event(), threading.Event()

    async def answer(name: str, arguments: dict[str, Any]) -> dict[str, Any]:
        if name == "starting":
            return {"schema": 1, "text": ""}
        return {"schema": 1} | await calls[name](arguments)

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


def asked(
    greedw: Run, directory: Path, view: View, *arguments: str, command: str = "topology"
) -> Any:
    with serving(directory, view):
        return greedw(command, *arguments, "--state-dir", directory)


# -- explain --------------------------------------------------------------------------------------


def test_explanation_says_first_what_it_takes_and_what_limits_it(
    greedw: Run, tmp_path: Path
) -> None:
    answer = asked(greedw, tmp_path, view_of(ONE_SLOW), "--explain")
    assert (answer.code, answer.err) == (0, "")
    first, limit, bound, *rest = answer.out.splitlines()
    assert first.startswith("The plan is one ")
    assert " s by prediction for the 6.7 MB of a round, 1.0" in first
    assert limit.startswith(
        "The limit is the uplink of lab-5: 20 Mbit/s for 1 x what is summed, 2."
    )
    assert bound.endswith("the slowest node must send and receive all of it once.")
    assert any("─" in line for line in rest[:8])
    hops = [
        line.split() for line in rest if line.startswith("lab-") and line.split()[1][:4] == "lab-"
    ]
    assert len(hops) == 10
    assert hops[0][0] == "lab-5"
    assert hops[0][2:8] == ["20", "Mbit/s", "probe", "3.0", "s", "0.10"]
    assert hops[0][-2:] == ["100", "%"]


def test_explanation_lists_the_alternatives_and_explains_its_words(
    greedw: Run, tmp_path: Path
) -> None:
    out = asked(greedw, tmp_path, view_of(ONE_SLOW), "--explain").out
    for name in ("(in force)", "ring", "star", "sharded-star", "chain", "2 trees"):
        assert name in out
    assert "probe: probes sent for nothing else" in out
    assert "traffic: transfers that it held back itself" in out
    assert "assumed:" not in out


def test_plan_that_a_job_asks_for_is_told_as_the_reason_why_it_is_not_the_fastest(
    greedw: Run, tmp_path: Path
) -> None:
    view = view_of([(200.0, 200.0)] * 6, traffic=Traffic(NBYTES, PlanStyle.STAR))
    out = asked(greedw, tmp_path, view, "--explain").out
    assert out.splitlines()[-1] == "The job asks for star; the other plans are there to compare."
    assert "asks for" not in asked(greedw, tmp_path, view_of(ONE_SLOW), "--explain").out


def test_explanation_of_a_node_says_where_it_is_and_where_else_it_could_be(
    greedw: Run, tmp_path: Path
) -> None:
    lines = asked(greedw, tmp_path, view_of(ONE_SLOW), "--explain", "lab-5").out.splitlines()
    assert lines[0].startswith("lab-5 is a leaf below lab-")
    assert lines[0].endswith("It sends 20 Mbit/s and receives 40 Mbit/s: none is slower.")
    elsewhere = lines.index(next(line for line in lines if line.startswith("lab-5 elsewhere")))
    assert lines[elsewhere + 1].startswith("below lab-")
    assert not any("─" in line for line in lines)


def test_explanation_of_several_stripes_tells_which_go_where(greedw: Run, tmp_path: Path) -> None:
    view = view_of([(200.0, 200.0)] * 4, traffic=Traffic(NBYTES, PlanStyle.RING))
    out = asked(greedw, tmp_path, view, "--explain").out
    assert out.startswith("The plan is 4 ring stripes: ")
    assert "(and 3 more like it)" in out
    assert "and 3 more stripes: ring" in out
    hops = [line for line in out.splitlines() if line.startswith("lab-") and " 1.50 x " in line]
    assert sum(line.endswith(" all") for line in hops) == 4
    out = asked(greedw, tmp_path, view, "--explain", "lab-1").out
    assert out.startswith("lab-1 is the root of 1 and in the middle of 3 of 4 stripes. It sends ")


def test_json_of_an_explanation_is_one_object_with_everything(greedw: Run, tmp_path: Path) -> None:
    answer = asked(greedw, tmp_path, view_of(ONE_SLOW), "--explain", "--json")
    told = json.loads(answer.out)
    assert told["schema"] == 1
    assert told["node"] is None
    assert told["nbytes"] == NBYTES
    assert told["plan"]["limit"]["part"] == "uplink"
    assert told["plan"]["limit"]["nodes"] == ["lab-5"]
    assert set(told["plan"]["stripes"][0]) == {"percent", "root", "up", "down"}
    assert set(told["hops"][0]["rate"]) == {"mbit", "source", "age_ms"}
    assert [other["is_in_force"] for other in told["alternatives"]].count(True) == 1


# -- plan -----------------------------------------------------------------------------------------


def test_simulation_shows_the_plan_that_would_follow_beside_the_present_one(
    greedw: Run, tmp_path: Path
) -> None:
    answer = asked(greedw, tmp_path, view_of(ONE_SLOW), "--without", "lab-5", command="plan")
    assert (answer.code, answer.err) == (0, "")
    lines = answer.out.splitlines()
    assert lines[0].startswith("If lab-5 left, the plan would be ")
    assert not any("lab-5" in line for line in lines[2:5])
    now, then = (
        next(line for line in lines if line.startswith(f"{word} ")) for word in ("now", "then")
    )
    assert "the uplink of lab-5, 20 Mbit/s, 1 x" in now
    assert "lab-5" not in then
    assert any(line.startswith("removed ") and "lab-5" in line for line in lines)
    assert lines[-1] == "All times are for rounds of 6.7 MB. Nothing was changed."


def test_simulation_of_several_changes_names_all_of_them_and_says_if_the_plan_stays(
    greedw: Run, tmp_path: Path
) -> None:
    view = view_of(ONE_SLOW, traffic=Traffic())
    changes = ["--rate", "lab-5:25", "--rate", "lab-0:190"]
    out = asked(greedw, tmp_path, view, *changes, command="plan").out
    first = "If lab-5 had 25 Mbit/s each way and lab-0 had 190 Mbit/s each way, the plan would stay"
    assert out.startswith(first)
    assert "No edge would change." in out
    assert "a middling size. Nothing was changed." in out


def test_plan_without_options_shows_the_present_one(greedw: Run, tmp_path: Path) -> None:
    answer = asked(greedw, tmp_path, view_of(ONE_SLOW), command="plan")
    assert (answer.code, answer.err) == (0, "")
    first, _, *lines = answer.out.splitlines()
    assert first.startswith("The plan is one ")
    assert any("─" in line for line in lines[:3])
    assert [line.split()[0] for line in lines if line.startswith(("now", "then"))] == ["now"]
    assert lines[-1] == "All times are for rounds of 6.7 MB."


def test_prediction_for_a_new_machine_says_whom_it_cannot_connect_with(
    greedw: Run, tmp_path: Path
) -> None:
    view = view_behind_routers(view_of([(200.0, 200.0)] * 3), (1, 2))
    out = asked(greedw, tmp_path, view, "--add", "1:100", command="plan").out
    last = "A new machine counts as one that can only dial others, as lab-1 and lab-2 can."
    assert out.splitlines()[-1] == last
    falls_apart = asked(greedw, tmp_path, view, "--without", "lab-0", command="plan")
    assert falls_apart.code == Exit.FAILED
    assert "no tree joins lab-1, lab-2" in falls_apart.err


def test_json_of_a_simulation_has_both_plans_and_what_changes(greedw: Run, tmp_path: Path) -> None:
    answer = asked(
        greedw, tmp_path, view_of(ONE_SLOW), "--without", "lab-5", "--json", command="plan"
    )
    told = json.loads(answer.out)
    assert told["schema"] == 1
    assert told["changes"] == ["drop=lab-5"]
    assert told["kept_ms"] is None
    assert told["after"]["predicted_ms"] < told["before"]["predicted_ms"]
    assert told["after"]["bound_ms"] < told["before"]["bound_ms"]
    assert ["lab-5" in pair for pair in told["removed"]].count(True) == 1


# -- wrong usage ----------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("command", "arguments", "message"),
    [
        ("topology", ("--explain", "pi"), "no member is called 'pi'"),
        ("plan", ("--without", "pi"), "no member is called 'pi'"),
        ("plan", ("--rate", "lab-1:fast"), "is no rate"),
        ("plan", ("--add", "quick:100"), "is no speed"),
    ],
)
def test_unknown_node_or_change_is_wrong_usage_with_a_hint(
    command: str, arguments: tuple[str, ...], message: str, greedw: Run, tmp_path: Path
) -> None:
    answer = asked(greedw, tmp_path, view_of(ONE_SLOW), *arguments, command=command)
    assert (answer.code, answer.out) == (Exit.WRONG_USAGE, "")
    assert message in answer.err
    assert "the members are lab-0" in answer.err or "say --without NODE; --rate" in answer.err


@pytest.mark.parametrize(
    "arguments", [("topology", "lab-1"), ("plan", "--without"), ("plan", "lab-1")]
)
def test_options_that_do_not_go_together_are_refused(
    arguments: tuple[str, ...], greedw: Run, tmp_path: Path
) -> None:
    answer = greedw(*arguments, "--state-dir", tmp_path)
    assert (answer.code, answer.out) == (Exit.WRONG_USAGE, "")
