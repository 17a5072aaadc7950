"""The three parts of a job's description, and the single declaration of each option."""

import ast
from pathlib import Path

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

import greedw_p2p
from greedw_cli.jobs.option_flags import FLAGS
from greedw_daemon.jobs.job_options import JobOptions
from greedw_daemon.jobs.job_request import JobRequest
from greedw_p2p.compute.jobs.job import DataSetInfo
from greedw_p2p.description.mode import LocalSgd, Reduction
from greedw_p2p.description.mode_change import with_chosen_mode
from greedw_p2p.description.optimizer_settings import OptimizerKind
from greedw_p2p.description.program_settings import ProgramFindings
from greedw_p2p.description.spec import JobSpec
from greedw_p2p.errors import DaemonError
from greedw_p2p.ids import NO_CONTENT, JobId
from greedw_p2p.loading.registry import layout_of
from greedw_p2p.record import Record, pack, unpack

KINDS = [{"kind": "mnist-2nn"}, {"kind": "mnist-cnn"}, {"kind": "program", "program": "0" * 32}]
DATA = DataSetInfo(NO_CONTENT, 1_000, 100, 6_400, findings=ProgramFindings())
OPTIONS = st.fixed_dictionaries(
    {"batch": st.integers(1, 50), "optimizer": st.sampled_from(OptimizerKind)},
    optional={
        "fastest": st.booleans(),
        "steps": st.integers(20, 500),
        "warmup_rounds": st.integers(0, 19),
        "evaluate_rounds": st.integers(1, 99),
        "schedule": st.sampled_from(["step", "cosine"]),
    },
)


@given(
    st.sampled_from(KINDS), OPTIONS, st.sampled_from(Reduction), st.integers(1, 10), st.booleans()
)
def test_mode_keeps_the_users_values_and_has_the_workers_sizes(
    kind, options, reduction, steps, is_local
):
    plain = JobRequest.parse(kind | options | {"local_steps": 0}).spec(JobId("job-1"), DATA)
    spec = with_chosen_mode(plain, reduction, LocalSgd(2 * steps, 2), is_local=is_local)

    assert msgspec.structs.replace(spec, mode=plain.mode) == plain
    assert spec.mode.choice is None
    assert spec.schedule.warmup_rounds < spec.rounds
    assert 0 <= spec.optimizer_steps - plain.rounds < 2 * steps
    layout = layout_of(spec)
    assert (spec.gradient_bytes, spec.state_bytes) == (layout.gradient.nbytes, layout.state_bytes)
    assert unpack(pack(spec), JobSpec) == spec


@pytest.mark.slow
def test_core_does_not_read_the_task():
    names = {"task", "program", "text", "graph", "rule", "schedule", "seed", "clip_norm"}
    root = Path(greedw_p2p.__file__).parent
    packages = (
        "cluster/executor",
        "cluster/log",
        "cluster/membership",
        "cluster/node",
        "plan",
        "wire",
    )
    reads = [
        f"{path.name}:{node.lineno}"
        for package in packages
        for path in (root / package).rglob("*.py")
        for node in ast.walk(ast.parse(path.read_text()))
        if isinstance(node, ast.Attribute)
        and node.attr in names
        and ast.unparse(node.value).endswith("spec")
    ]
    assert reads == []


def test_option_reaches_a_settings_record_that_has_a_field_of_its_name():
    class Settings(Record, frozen=True):
        size: int
        beta1: float = 0.5
        beta2: float = 0.5

    assert JobOptions("any", beta1=0.1).settings(Settings, size=3) == Settings(3, 0.1, 0.5)


def test_command_and_daemon_have_the_same_largest_learning_rate():
    assert JobRequest.parse(KINDS[0] | {"learning_rate": FLAGS["lr"].checked("1e5", "")})
    with pytest.raises(DaemonError, match="learning_rate"):
        JobRequest.parse(KINDS[0] | {"learning_rate": 2e5})
