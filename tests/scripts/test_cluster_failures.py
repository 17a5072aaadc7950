"""The failures of ``test_start_failures.py`` and those of a restart, on real daemons.

``GREEDW_SCRIPT_SEEDS=0:10`` tries more failures.
"""

import json
import random
import re
import shutil
from importlib.util import find_spec
from itertools import pairwise
from pathlib import Path

import pytest

pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]'")

from greedw_daemon.runs.directory import RunDirectory
from tests.scripts.compositions import seeds
from tests.scripts.conftest import ENVIRONMENT, WAIT_S, Reference, waiting_options
from tests.scripts.faulty_runs import STEPS, Fault, Scenario
from tests.support.scripts.role_scenarios import CHANGE, SCENARIOS, all_transitions

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("fork_scripts")]

ERRORS = "daemon", "disk", "bug"
DEATH = ((6, "die"),)
REFUSED_OFFER = Scenario("waiting", faults=(Fault("Starting JobOffered", "refusal"),))
"""The other scenarios give up an offer only if a state happens to be due at their last step."""


class Runs:
    """Runs ``faulty.py`` on a daemon, and compares its weights with python's."""

    def __init__(self, daemon, greedw):
        self._daemon = daemon
        self._greedw = greedw
        self._trace = Path("../trace").resolve()
        self._references = {}

    @property
    def trace(self):
        return self._trace.read_text().splitlines()

    def greedw(self, *words):
        return self._greedw("--state-dir", self._daemon.state_dir, *words, limit_s=WAIT_S)

    def start(self, scenario, framework="loop"):
        self._trace.write_text("")
        options = waiting_options(4) if scenario.start in {"submitted", "restart"} else ()
        script = "faulty.py", framework, json.dumps(scenario)
        return self.greedw("run", "--env", f"TRACE={self._trace}", *options, *script)

    def complete(self, scenario, framework="loop"):
        """Return the messages of a run, which must end with python's weights."""
        if scenario.start == "restart":
            first = self.start(scenario._replace(actions=DEATH), framework)
            done = self.greedw("run", "--attach", re.findall(r"--attach ([\w-]+)", first.err)[-1])
        else:
            done = self.start(scenario, framework)
        return self.check(done, scenario, framework)

    def check(self, done, scenario, framework="loop"):
        assert done.code == 0, f"{scenario}\n{done.err}"
        key = framework, json.dumps(Scenario(actions=scenario.actions))
        if key not in self._references:
            self._references[key] = dict(weights_in(Reference.start("faulty.py", *key).output()))
        expected = self._references[key]
        step, weights = weights_in(done.out)[-1]
        assert weights == pytest.approx(expected[step], abs=1e-6), f"{scenario}\n{done.err}"
        if all(fault.error != "interrupt" for fault in scenario.faults):
            assert step == max(expected), f"{scenario}\n{done.err}"
            assert ("injected" in done.err) == bool(scenario.faults), f"{scenario}\n{done.err}"
        return done.err


def weights_in(output):
    return [json.loads(text) for text in re.findall("^weights (.*)", output, re.MULTILINE)]


def transitions_beside_faults(trace):
    return {line for pair in pairwise(trace) if "fault" in pair for line in pair}


def with_seeded_errors(scenario, rng):
    faults = (
        f._replace(error=rng.choice(ERRORS)) if f.error == "bug" else f for f in scenario.faults
    )
    return scenario._replace(faults=tuple(faults))


@pytest.fixture(autouse=True)
def _project(tmp_path, monkeypatch):
    samples = Path(__file__).with_name("fault_samples")
    monkeypatch.chdir(shutil.copytree(samples, tmp_path / "project"))
    monkeypatch.setenv("OMP_NUM_THREADS", "1")


@pytest.fixture
def runs(pair, greedw):
    yield Runs(pair.first, greedw)
    for directory, _ in RunDirectory.all(pair.first.state_dir):
        directory.stop()


@pytest.mark.timeout(3600)
@pytest.mark.parametrize("seed", seeds("0:1"))
def test_run_ends_with_pythons_weights_after_a_failure_at_each_transition(runs, seed):
    rng = random.Random(seed)  # noqa: S311
    missing = set(map(" ".join, all_transitions()))
    traces = {}
    failed = []

    def run(scenario):
        try:
            runs.complete(scenario)
        except AssertionError as error:  # the other runs take minutes to reach again
            failed.append(scenario)
            print(error)  # noqa: T201
        traces[scenario] = runs.trace
        print(scenario, runs.trace, flush=True)  # noqa: T201
        missing.difference_update(transitions_beside_faults(runs.trace))

    for scenario in (*SCENARIOS, Scenario(actions=CHANGE), REFUSED_OFFER):
        run(with_seeded_errors(scenario, rng))
    for transition in sorted(missing):
        paths = [one for one, trace in traces.items() if transition in trace]
        if paths and transition in missing:
            scenario = rng.choice(paths)
            fault = Fault(transition, rng.choice(ERRORS))
            run(scenario._replace(faults=(*scenario.faults, fault)))

    assert (failed, missing) == ([], set())


def test_failure_at_the_scripts_exit_leaves_its_exit_code(runs):
    runs.complete(Scenario(actions=((6, "break"),), faults=(Fault("Ended GaveUp", "bug"),)))


@pytest.mark.parametrize("seed", seeds("0:2"))
@pytest.mark.parametrize("framework", ["trainer", "lightning"])
def test_framework_ends_with_pythons_weights_after_a_seeded_failure(runs, framework, seed):
    if not find_spec({"trainer": "accelerate"}.get(framework, framework)):
        pytest.skip("pip install -r tests/frameworks.txt")
    rng = random.Random(f"{framework} {seed}")  # noqa: S311
    operation = rng.choice(["offer", "complete_offer", "JobReady", "hand_over"])
    faults = [Fault(operation, rng.choice(ERRORS))]
    if seed % 2:
        faults = [Fault("loss_of", "daemon", rng.randrange(3, 9)), Fault("catch_up", "bug", 0)]

    runs.complete(Scenario(faults=faults), framework)


@pytest.mark.parametrize(
    ("actions", "lost_loss", "operations", "steps"),
    [
        ((), 2, ["compute_steps"], [2]),
        ((), 5, ["catch_up"], [4]),
        ((), 99, ["catch_up"], [STEPS]),
        (CHANGE, 6, ["compute_steps"], [8]),
        ((), 2, ["catch_up", "load_start"], [2, 0]),
    ],
    ids=["own state", "job's state", "last step", "further job", "no usable state"],
)
def test_script_that_cannot_catch_up_is_restarted(runs, actions, lost_loss, operations, steps):
    faults = Fault("loss_of", "daemon", lost_loss), *(Fault(one, "bug", 0) for one in operations)

    errors = runs.complete(Scenario(actions=actions, faults=faults))

    assert list(map(int, re.findall(r"which continues after step (\d+)", errors))) == steps, errors
    assert "Traceback" not in errors


@pytest.mark.parametrize("loss", ["quorum", "states"])
def test_stopped_run_resumes_alone_if_its_job_cannot(_fork, form, greedw, loss):  # noqa: PT019
    cluster = form("b", "a", a=ENVIRONMENT, b=ENVIRONMENT)
    own = cluster.daemons["a"]
    runs = Runs(own, greedw)
    # The job cannot end before it is stopped.
    source = Path("faulty.py").read_text().replace("STEPS = 12", "STEPS = 2000")
    pause = "    __import__('time').sleep(0.1 * ('GREEDW_MEMBER' in os.environ))\n    return (model"
    Path("faulty.py").write_text(source.replace("    return (model", pause))
    scenario = Scenario(actions=(*DEATH, (STEPS, "break")))
    runs.start(scenario)
    assert runs.greedw("stop").code == 0
    if loss == "quorum":
        cluster.first.kill()
        cluster.wait_for(lambda: not own.status()["hears_quorum"], WAIT_S, "the loss of the quorum")
    else:
        for daemon in cluster.daemons.values():
            for name in ("scripts", "checkpoints"):
                shutil.rmtree(daemon.state_dir / name, ignore_errors=True)

    errors = runs.check(runs.greedw("resume"), scenario)

    assert "because its job cannot be resumed" in errors
    assert f"continues after step {4 if loss == 'quorum' else 0}." in errors
