"""``bench allreduce``: its calls to the daemon, its statistics and its output."""

import json
from collections.abc import Callable
from functools import partial
from typing import Any

import msgspec
import pytest

from greedw_cli.console import make_console
from greedw_cli.measuring import bench
from greedw_cli.measuring.bench_results import (
    WARM_UP_ROUNDS,
    PlanResult,
    SizeResult,
    as_json_object,
    result_lines,
)
from greedw_cli.measuring.bench_runs import AllReduceBench, BenchProgress
from greedw_daemon.control.call import Call
from greedw_p2p.cluster.node.stats.measurements import NodeMeasurement, RoundMeasurement
from greedw_p2p.cluster.node.status import JobStatus
from greedw_p2p.description.mode import PlanStyle
from greedw_p2p.errors import DaemonError, Exit
from tests.support.statuses import status_with

Run = Callable[..., Any]
NODES = ("lab-0", "lab-1")
ROUNDS = 4


def measured(number: int, **changes: Any) -> RoundMeasurement:
    """Return a round that took ``number`` + 1 ms at lab-0 and twice that at lab-1."""
    nodes = {
        name: NodeMeasurement((number + 1) * 0.001 * (place + 1), 1000 * (place + 1), 1, 1)
        for place, name in enumerate(NODES)
    }
    default = RoundMeasurement(number, 10 + number, 0, 0.004, 0.002, 1, 1, 0, nodes)
    return msgspec.structs.replace(default, **changes)


def without(name: str, number: int) -> RoundMeasurement:
    whole = measured(number)
    return measured(number, nodes={n: part for n, part in whole.nodes.items() if n != name})


def with_part(name: str, number: int, **changes: Any) -> RoundMeasurement:
    nodes = dict(measured(number).nodes)
    nodes[name] = msgspec.structs.replace(nodes[name], **changes)
    return measured(number, nodes=nodes)


class FakeDaemon:
    """A fake daemon that completes one more round at each poll."""

    def __init__(self, make_job: Callable[..., JobStatus]) -> None:
        self.make_job = make_job
        self.calls: list[tuple[str, dict[str, Any]]] = []
        self.round: Callable[[int], RoundMeasurement] = measured
        self.state, self.reason = "finished", ""
        self.stops_after = WARM_UP_ROUNDS + ROUNDS
        self.polls = 0

    def __call__(self, call: Call[Any], timeout_s: float) -> Any:
        assert timeout_s > 0
        return call.parse_reply(self._answer(call.NAME, call.arguments()))

    def _answer(self, name: str, arguments: dict[str, Any]) -> dict[str, Any]:
        self.calls.append((name, arguments))
        match name:
            case "allreduce":
                self.polls = 0
                return {"job": self.job, "nodes": NODES}
            case "measurements":
                assert arguments["job"] == self.job
                self.polls += 1
                numbers = range(arguments["after"] + 1, min(self.polls, self.stops_after))
                return {"rounds": msgspec.to_builtins([self.round(n) for n in numbers])}
            case "jobs":
                has_ended = self.polls >= self.stops_after
                state = self.state if has_ended else "running"
                job = self.make_job(
                    id=self.job,
                    kind="allreduce",
                    state=state,
                    round=self.stops_after,
                    reason=self.reason,
                )
                return {"jobs": [msgspec.to_builtins(job)]}
            case "status":
                return msgspec.to_builtins(status_with())
            case _:
                return {"job": arguments["job"]}

    @property
    def job(self) -> str:
        return f"allreduce-{sum(name == 'allreduce' for name, _ in self.calls)}"


@pytest.fixture
def daemon(make_job: Callable[..., JobStatus]) -> FakeDaemon:
    return FakeDaemon(make_job)


def bench_of(daemon: FakeDaemon) -> AllReduceBench:
    return AllReduceBench(daemon, BenchProgress(make_console(stderr=True)), pause=lambda _: None)


def run(daemon: FakeDaemon, *plans: PlanStyle, nbytes: tuple[int, ...] = (400,)) -> list[Any]:
    return list(bench_of(daemon).run(nbytes, plans or (PlanStyle.AUTO,), ROUNDS))


def test_one_job_with_warm_up_rounds_runs_for_each_size_and_plan(daemon: FakeDaemon) -> None:
    results = run(daemon, PlanStyle.GREEDY, PlanStyle.SHARDED_STAR, nbytes=(400, 800))
    requests = [arguments for name, arguments in daemon.calls if name == "allreduce"]
    assert [(order["payload_bytes"], order["plan"]) for order in requests] == [
        (400, "greedy"),
        (400, "sharded-star"),
        (800, "greedy"),
        (800, "sharded-star"),
    ]
    assert {order["rounds"] for order in requests} == {WARM_UP_ROUNDS + ROUNDS}
    assert [(r.nbytes, list(r.plans)) for r in results] == [
        (400, ["greedy", "sharded-star"]),
        (800, ["greedy", "sharded-star"]),
    ]


def test_round_time_is_that_of_the_slowest_node_and_excludes_warm_up(
    daemon: FakeDaemon,
) -> None:
    (result,) = run(daemon)
    plan = result.plans["auto"]
    assert plan.times_s == pytest.approx([0.008, 0.010, 0.012, 0.014])
    assert plan.median_s == pytest.approx(0.011)
    assert plan.quartiles_s == pytest.approx((0.0095, 0.0125))
    assert plan.sent_bytes == {"lab-0": 1000, "lab-1": 2000}
    assert plan.sent_bytes_per_node == 1500
    assert result.ratio(plan) == pytest.approx(5.5)


def test_json_is_one_object_with_the_expected_keys(daemon: FakeDaemon) -> None:
    answer = json.loads(json.dumps(as_json_object(run(daemon, PlanStyle.RING, PlanStyle.MST))))
    assert set(answer) == {"schema", "nodes", "bytes", "bound_s", "plans"}
    assert (answer["schema"], answer["nodes"], answer["bytes"]) == (1, 2, 400)
    assert answer["bound_s"] == 0.002
    assert list(answer["plans"]) == ["ring", "mst"]
    assert set(answer["plans"]["ring"]) >= {
        "median_s", "p25_s", "p75_s", "predicted_s", "ratio_to_bound", "sent_bytes_per_node",
        "depth", "stripes",
    }  # fmt: skip
    assert answer["plans"]["ring"]["predicted_s"] == 0.004
    assert len(answer["plans"]["ring"]["times_s"]) == ROUNDS


def test_json_of_several_sizes_is_one_object_with_a_run_for_each(daemon: FakeDaemon) -> None:
    answer = as_json_object(run(daemon, nbytes=(400, 800)))
    assert set(answer) == {"schema", "runs"}
    assert [run["bytes"] for run in answer["runs"]] == [400, 800]


def test_text_output_has_the_lower_bound_and_a_line_per_plan(daemon: FakeDaemon) -> None:
    (result,) = run(daemon, PlanStyle.GREEDY, PlanStyle.SHARDED_STAR, nbytes=(6_650_000,))
    lines = result_lines(result)
    assert "6.65 MB on 2 nodes" in lines[0]
    assert "2.0 ms" in lines[0]
    assert "exact on every node" in " ".join(lines[:3])
    greedy = next(line for line in lines if line.startswith("greedy"))
    expected = "greedy 11.0 ms 9.5 ms to 12.5 ms 5.50 4.0 ms 1.5 kB 1 1"
    assert " ".join(greedy.split()) == expected
    assert any(line.startswith("sharded-star") for line in lines)


def test_plan_changes_are_reported(daemon: FakeDaemon) -> None:
    daemon.round = lambda number: measured(number, plan=number // 4)
    (result,) = run(daemon)
    assert result.plans["auto"].plan_changes == 1
    assert "auto: the trees changed 1 time during the measurement" in result_lines(result)


def test_without_a_bound_there_is_no_ratio() -> None:
    plan = PlanResult((0.1,), 0.1, 0.0, {"lab-0": 1}, 1, 1, 0)
    result = SizeResult(2, 400, {"auto": plan})
    assert as_json_object([result])["plans"]["auto"]["ratio_to_bound"] is None
    assert plan.quartiles_s == (0.1, 0.1)
    assert "-" in result_lines(result)[-1].split()


@pytest.mark.parametrize(
    ("bad", "expected"),
    [
        (with_part("lab-1", 5, correct=0), "round 6 of job allreduce-1 is wrong on lab-1"),
        (with_part("lab-1", 5, units=0, correct=0), "lab-1 did not participate in round 6 of job"),
        (without("lab-0", 5), "lab-0 did not participate in round 6 of job allreduce-1"),
        (measured(4), "round 6 of job allreduce-1 was not measured"),
    ],
)
def test_result_not_verified_on_every_node_fails_the_command(
    daemon: FakeDaemon, bad: RoundMeasurement, expected: str
) -> None:
    daemon.round = lambda number: bad if number == 5 else measured(number)
    with pytest.raises(DaemonError, match=expected) as failed:
        run(daemon)
    assert failed.value.exit_code == Exit.FAILED
    assert failed.value.hint


def test_wrong_result_in_a_warm_up_round_fails_the_command(daemon: FakeDaemon) -> None:
    daemon.round = lambda number: with_part("lab-0", number, correct=int(number > 0))
    with pytest.raises(DaemonError, match="round 1 of job allreduce-1 is wrong on lab-0"):
        run(daemon)


@pytest.mark.parametrize("state", ["failed", "stopped", "interrupted"])
def test_a_job_that_does_not_finish_fails_the_command_with_its_reason(
    daemon: FakeDaemon, state: str
) -> None:
    daemon.state, daemon.reason, daemon.stops_after = state, "lab-1: out of memory", 4
    with pytest.raises(DaemonError, match=rf"allreduce-1 {state} after round 4: lab-1: out of m"):
        run(daemon)


def test_interruption_stops_the_running_job(daemon: FakeDaemon) -> None:
    def interrupt(_: float) -> None:
        raise KeyboardInterrupt

    interrupted = AllReduceBench(daemon, BenchProgress(make_console(stderr=True)), pause=interrupt)
    with pytest.raises(KeyboardInterrupt):
        interrupted.run([400], [PlanStyle.AUTO], ROUNDS)
    interrupted.stop()
    assert daemon.calls[-1] == ("stop", {"job": "allreduce-1", "cause": "the benchmark has ended"})


def test_interruption_during_job_start_finds_and_stops_the_job(daemon: FakeDaemon) -> None:
    def ask(call: Call[Any], timeout_s: float) -> Any:
        answer = daemon(call, timeout_s)
        if call.NAME == "allreduce":
            raise KeyboardInterrupt
        return answer

    interrupted = AllReduceBench(ask, BenchProgress(make_console(stderr=True)))
    with pytest.raises(KeyboardInterrupt):
        interrupted.run([400], [PlanStyle.AUTO], ROUNDS)
    interrupted.stop()
    assert daemon.calls[-1] == ("stop", {"job": "allreduce-1", "cause": "the benchmark has ended"})


def test_stop_does_nothing_without_a_running_job(daemon: FakeDaemon) -> None:
    bench_of(daemon).stop()
    assert daemon.calls == []


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        (["--bytes", "100 megs"], "is not a size"),
        (["--bytes", "3"], "at least 4 bytes"),
        (["--bytes", "2TiB"], "at least 4 bytes"),
        (["--plan", "spiral"], "sharded-star"),
        (["--rounds", "0"], "--rounds"),
        (["--local", "1"], "--local"),
    ],
)
def test_usage_errors_are_reported_before_calling_the_daemon(
    greedw: Run, arguments: list[str], expected: str
) -> None:
    answer = greedw("bench", "allreduce", *arguments)
    assert answer.code == Exit.WRONG_USAGE
    assert expected in " ".join(answer.err.replace("│", " ").split())
    assert answer.out == ""


def test_local_daemons_are_not_started_without_enough_memory(
    greedw: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(bench, "available_bytes", lambda: 1_500_000_000)
    answer = greedw("bench", "allreduce", "--local", 4, "--bytes", "100MB")
    assert answer.code == Exit.FAILED
    assert "4 daemons with a payload of 100 MB need" in answer.err
    assert "only 1.5 GB is available" in answer.err


def test_equal_sizes_are_measured_once(
    greedw: Run, daemon: FakeDaemon, monkeypatch: pytest.MonkeyPatch
) -> None:
    def ask(_: object, call: Call[Any], timeout_s: float) -> Any:
        return daemon(call, timeout_s)

    class Client:
        send = partial(daemon, timeout_s=1.0)

    monkeypatch.setattr(bench, "connect", lambda *_: Client)
    monkeypatch.setattr(bench, "_call_daemon", ask)
    monkeypatch.setattr("greedw_cli.measuring.bench_runs.POLL_S", 0.0)
    order = ["--bytes", "4kB", "--bytes", "4000", "--rounds", str(ROUNDS), "--json"]
    answer = greedw("bench", "allreduce", *order)
    assert answer.code == Exit.DONE
    assert json.loads(answer.out)["bytes"] == 4000
    assert sum(name == "allreduce" for name, _ in daemon.calls) == 1
