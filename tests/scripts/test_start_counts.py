"""The passes, searches and moves of weights that the default start costs, on real daemons."""

import secrets
import socket
import threading
from pathlib import Path

import pytest

from tests.scripts.conftest import WAIT_S, Reference, assert_same_values
from tests.scripts.device_cluster import device_cluster, with_device
from tests.support.hand_over import OWN_STEPS, run_with_hand_over
from tests.support.shared_clusters import per_test

pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]'")
pytest.importorskip("accelerate", reason="pip install -r tests/frameworks.txt")
pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("fork_scripts", "project")]

MEMBER_PASSES = 17
"""One of them measures the rounding noise, and only if the analysis precedes the reference."""


class Events(list):
    """The reports of ``counted.py``, in their order."""

    def __init__(self):
        self.name = f"greedw-test-{secrets.token_hex(8)}"
        self.option = "--env", f"EVENTS={self.name}"

    def end_of(self, step):
        return [index for index, event in enumerate(self) if event == "script step"][step - 1]

    def first_share(self, own_steps, member):
        """Return the position of a member's first pass in the job, which must exist."""
        later = range(self.end_of(own_steps), len(self))
        return next(index for index in later if self[index].startswith(f"{member} pass"))

    def count_until(self, end, start):
        return sum(event.startswith(start) for event in self[:end])

    def assert_result_of_python(self, *words):
        Reference.start("counted.py", "alone", *words, str(self.count("script step"))).output()
        assert_same_values("out", "alone")


@pytest.fixture(scope="module")
def _fork(fork_transformers):
    pass


@pytest.fixture
def events():
    found = Events()
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as channel:
        channel.bind(f"\0{found.name}")

        def receive():
            while event := channel.recv(99):
                found.append(event.decode())

        (thread := threading.Thread(target=receive)).start()
        yield found
        channel.sendto(b"", f"\0{found.name}")
        thread.join(WAIT_S)


@per_test
def gpus(_fork, greedw, shared_clusters):
    yield from shared_clusters.lend(device_cluster, greedw, "gpu", "gpu-small")


@pytest.mark.boundary
def test_start_keeps_to_its_budget_of_passes_and_searches(pair, events, start_greedw):
    words = *events.option, "counted.py", "out", "trainer"

    own, output = run_with_hand_over(start_greedw, pair, *words, limit_s=WAIT_S)

    assert "warning" not in output
    assert own == OWN_STEPS
    assert events.count_until(events.end_of(1), "script pass") == 1
    assert events.count_until(events.first_share(own, "b"), "script pass") - own <= 9, events
    assert not [event for event in events if event.startswith("a ")], "its worker is a thread"
    assert events.count_until(events.end_of(own), "b pass") <= MEMBER_PASSES, events
    assert [events.count(f"{name} search") for name in ("script", "b")] == [1, 1]
    events.assert_result_of_python("trainer")


def test_analysis_begins_before_the_script_has_its_reference(pair, events, start_greedw):
    words = *events.option, "counted.py", "out", "trainer", "late-reference"

    own, output = run_with_hand_over(start_greedw, pair, *words, limit_s=WAIT_S)

    assert "warning" not in output
    assert events.first_share(own, "b")
    assert events.count_until(events.end_of(own), "b pass") <= MEMBER_PASSES, events
    events.assert_result_of_python("trainer")


def test_analysis_that_fails_before_the_reference_keeps_the_script_alone(
    pair, events, start_greedw
):
    words = *events.option, "counted.py", "out", "trainer", "late-reference", "other-gradient"

    with pytest.raises(AssertionError, match="first gradient differs from the script's own"):
        run_with_hand_over(start_greedw, pair, *words, limit_s=WAIT_S)

    events.assert_result_of_python("trainer", "other-gradient")


def test_file_that_only_the_first_step_reads_is_sent(pair, events, start_greedw):
    Path("factor.bin").write_text("0.5")
    words = *events.option, "counted.py", "out", "loop", "late-file"

    _, output = run_with_hand_over(start_greedw, pair, *words, limit_s=WAIT_S)

    assert "warning" not in output
    assert output.count("Files sent with the job") == 2
    events.assert_result_of_python("loop", "late-file")


@pytest.mark.parametrize("room", ["equal-member", "full"])
@pytest.mark.device
def test_hand_over_to_a_thread_moves_no_weights(gpus, events, start_greedw, room):
    words = *events.option, with_device("counted.py"), "out", "loop", room

    with gpus.shell_of("gpu"):
        own, output = run_with_hand_over(start_greedw, gpus.cluster, *words, limit_s=WAIT_S)

    assert "warning" not in output
    assert events.first_share(own, "gpu-small")
    assert not [one for one in events if one.startswith(("script move", "gpu "))]
    events.assert_result_of_python("loop")


@pytest.mark.device
def test_hand_over_on_a_gpu_takes_one_turn_and_uses_a_smaller_member(gpus, events, start_greedw):
    words = *events.option, with_device("counted.py"), "out", "loop", "small-member"

    with gpus.shell_of("gpu"):
        own, output = run_with_hand_over(start_greedw, gpus.cluster, *words, limit_s=WAIT_S)

    assert "warning" not in output
    moves = "script move", "gpu move"
    assert events.count_until(events.first_share(own, "gpu-small"), moves) == 1
    # After a kept step, the script gets the device back.
    assert events.count_until(events.end_of(own + 1), moves) == (3 if own % 4 == 3 else 1)
    events.assert_result_of_python("loop")


@pytest.mark.device
@pytest.mark.usefixtures("gpu_turns")
def test_no_worker_process_starts_beside_a_script_that_fills_its_gpu(gpus, events, start_greedw):
    words = *events.option, with_device("counted.py"), "out", "loop", "full"

    refusal = "too little memory on gpu .* smaller batch with more gradient accumulation"
    with gpus.shell_of("gpu"), pytest.raises(AssertionError, match=refusal):
        run_with_hand_over(start_greedw, gpus.cluster, *words, limit_s=WAIT_S)

    assert not [event for event in events if event.startswith("gpu ")]
    events.assert_result_of_python("loop")


@pytest.mark.device
@pytest.mark.usefixtures("gpu_turns")
def test_member_computes_after_the_remedy_for_a_full_gpu(gpus, events, start_greedw):
    words = *events.option, with_device("counted.py"), "out", "loop", "full", "accumulation"

    with gpus.shell_of("gpu"):
        own, output = run_with_hand_over(start_greedw, gpus.cluster, *words, limit_s=WAIT_S)

    assert "warning" not in output
    assert events.first_share(own, "gpu-small")
    events.assert_result_of_python("loop", "accumulation")
