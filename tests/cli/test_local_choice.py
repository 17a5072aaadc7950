"""How ``greedw train --local-steps auto`` reports its choice."""

from greedw_cli.jobs.jobs import choice_lines
from greedw_daemon.jobs.local_sgd_request import ModeChoice, ModeName

LOCAL, PLAIN, SOLO = "local SGD: 9.0 ms", "all-reduce every step: 510.0 ms", "pi alone"
STEP_MS = {ModeName.LOCAL_SGD: 9.0, ModeName.DATA_PARALLEL: 510.0, ModeName.SOLO: 13.0}


def lines_of(best: ModeName) -> list[str]:
    return choice_lines(ModeChoice(best, 31, 502.0, 8.7, STEP_MS, "pi"))


def test_local_sgd_is_reported_with_the_alternatives_and_the_steps_per_round() -> None:
    comparison, why = lines_of(ModeName.LOCAL_SGD)
    assert comparison == f"{LOCAL} per step, {SOLO}: 13.0 ms, {PLAIN}"
    assert why == "An all-reduce takes 502.0 ms and a step 8.7 ms: using 31 steps per round."


def test_single_node_mode_is_listed_first_if_chosen() -> None:
    assert lines_of(ModeName.SOLO) == [f"{SOLO}: 13.0 ms per step, {LOCAL}, {PLAIN}"]
