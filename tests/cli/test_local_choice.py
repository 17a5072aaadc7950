"""What ``greedw train --local-steps auto`` says of its choice."""

from greedw_cli.jobs.jobs import choice_lines
from greedw_daemon.jobs.local_sgd_request import ModeChoice, ModeName

LOCAL, PLAIN, ALONE = "all with local steps: 9.0 ms", "all with plain rounds: 510.0 ms", "pi alone"
TAKES_MS = {ModeName.LOCAL_SGD: 9.0, ModeName.DATA_PARALLEL: 510.0, ModeName.SOLO: 13.0}


def lines_of(best: ModeName) -> list[str]:
    return choice_lines(ModeChoice(best, 31, 502.0, 8.7, TAKES_MS, "pi"))


def test_local_steps_are_told_with_what_others_take_and_how_many_a_round_has() -> None:
    told, why = lines_of(ModeName.LOCAL_SGD)
    assert told == f"{LOCAL} a step, {ALONE}: 13.0 ms, {PLAIN}"
    assert why == "Sending takes 502.0 ms, a step 8.7 ms: 31 steps a round."


def test_one_machine_alone_is_told_first_where_that_is_chosen() -> None:
    assert lines_of(ModeName.SOLO) == [f"{ALONE}: 13.0 ms a step, {LOCAL}, {PLAIN}"]
