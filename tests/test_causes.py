"""Failures keep their cause across each boundary, so that no code has to parse a message."""

import ast
import asyncio
import errno
import math
import re
from pathlib import Path

import msgspec
import pytest

from greedw_cli.jobs.member_notices import MemberNotices, print_submission_warning
from greedw_daemon.control import calls
from greedw_daemon.control.client import ControlClient
from greedw_daemon.control.server import ControlServer
from greedw_p2p.compute.program_errors import (
    AdmissionError,
    ProgramError,
    UnsuitableDeviceError,
    wrap_user_errors,
)
from greedw_p2p.description.mode import ExecutionMode
from greedw_p2p.description.progress import JobPhase, JobState
from greedw_p2p.description.spec import JobSpec
from greedw_p2p.description.tasks import TrainingTask, UpdateRule
from greedw_p2p.diagnosis import NO_DIAGNOSIS, Diagnosis
from greedw_p2p.errors import Cause, DaemonError, DataSetError
from greedw_p2p.record import pack, unpack
from greedw_p2p.reduction.parts import MetricSums
from greedw_p2p.testing.cluster import INITIAL_STATE, JOB_SIZES
from tests.support.statuses import job_with

ROOT = Path(__file__).parent.parent
WRITE = Diagnosis(Cause.WROTE_TENSOR, "net.scale")

MESSAGE = re.compile(
    r"(\b|_)(reason|refusal|failure|fault|note|warning|hint|error)$|\bstr\(\w*error\)"
)
"""Matches the source of an expression that holds a message."""

KNOWN_SEARCHES = {
    # Messages of PyTorch, other libraries, users' programs and systemd.
    "daemon/greedw_daemon/system/user_session.py": 1,
    "cli/greedw_cli/models/trained_program.py": 1,
    "greedw_p2p/scripts/machine/script_device.py": 1,
    "greedw_p2p/scripts/refusals/rank_advice.py": 1,
    "greedw_p2p/scripts/refusals/rank_support.py": 1,
    "greedw_p2p/scripts/values/metric_states.py": 1,
    "greedw_p2p/compute/program_errors.py": 2,
    "greedw_p2p/compute/pytorch/devices.py": 1,
    "greedw_p2p/compute/pytorch/torch_backend.py": 1,
    # A summary of simulated runs omits the command that ends each violation's report.
    "greedw_p2p/testing/campaign.py": 1,
    # Texts of earlier releases, which have no cause.
    "greedw_p2p/description/old_failures.py": 1,
}
"""The number of permitted searches in messages, by file."""


def is_fixed_text(node):
    if isinstance(node, ast.Constant):
        return isinstance(node.value, str) and bool(node.value.strip())
    return isinstance(node, ast.JoinedStr) or (isinstance(node, ast.Name) and node.id.isupper())


def searched_expression(node):
    match node:
        case ast.Compare(left, [ast.In() | ast.NotIn()], [text]) if is_fixed_text(left):
            return text
        case ast.Compare(_, [ast.In() | ast.NotIn()], [ast.Attribute(_, "reason") as text]):
            return text
        case ast.Call(ast.Attribute(text, "partition" | "rpartition" | "split"), [mark, *_]) if (
            is_fixed_text(mark)
        ):
            return text
        case ast.Call(ast.Attribute(text, "startswith" | "endswith" | "find" | "removeprefix")):
            return text
        case ast.Call(
            ast.Attribute(_, "search" | "match" | "fullmatch" | "findall" | "sub"), [*_, text]
        ):
            return text
    return None


def message_searches(source):
    """Return the lines that search a message for a text or a pattern."""
    searched = filter(None, map(searched_expression, ast.walk(ast.parse(source))))
    return [text.lineno for text in searched if MESSAGE.search(ast.unparse(text))]


@pytest.mark.boundary
@pytest.mark.slow
def test_no_code_searches_the_messages_of_greedw():
    found = {
        str(path.relative_to(ROOT)): message_searches(path.read_text())
        for package in ("greedw_p2p", "daemon/greedw_daemon", "cli/greedw_cli")
        for path in (ROOT / package).rglob("*.py")
    }
    assert {name: at for name, at in found.items() if len(at) > KNOWN_SEARCHES.get(name, 0)} == {}


@pytest.mark.parametrize(
    "source",
    [
        "FULL not in str(error)",
        "'a b' in job.reason",
        "skip.cause in job.reason",
        "reason.removeprefix(X)",
        "reason.partition(': ')",
        "P.sub('', reason)",
        "note.startswith(X)",
        "re.search(p, refusal)",
    ],
)
def test_search_in_a_message_is_found(source):
    assert message_searches(source) == [1]


@pytest.mark.parametrize(
    ("inner", "diagnosis"),
    [
        (DataSetError("x", cause=WRITE.cause, subject=WRITE.subject), WRITE),
        (AdmissionError("x"), Diagnosis(Cause.NOT_ADMITTED)),
        (OSError(errno.ENOSPC, "x"), Diagnosis(Cause.NO_ROOM)),
        (ValueError(str(UnsuitableDeviceError("x"))), NO_DIAGNOSIS),
    ],
)
def test_control_call_raises_the_cause_of_a_wrapped_error(tmp_path, inner, diagnosis):
    async def respond(_name, _arguments):
        raise DaemonError("reworded") from inner

    async def call():
        server = ControlServer(tmp_path, respond)
        await server.open()
        try:
            await asyncio.to_thread(ControlClient(tmp_path, 60).send, calls.GetJobs())
        finally:
            await server.close()

    with pytest.raises(DaemonError, match="reworded") as raised:
        asyncio.run(call())
    assert Diagnosis(raised.value.cause, raised.value.subject) == diagnosis


def test_cause_of_a_later_release_is_unspecified():
    assert Cause.named("unheard-of") is Cause.UNSPECIFIED


def test_any_subject_fits_into_a_record():
    diagnosis = Diagnosis.of(DataSetError("x", cause=WRITE.cause, subject="\udcffé" * 500))
    assert unpack(pack(diagnosis), Diagnosis) == diagnosis


def test_sum_keeps_the_diagnosis_of_its_first_fault():
    failed = MetricSums(1, math.nan, 0, fault="first", diagnosis=WRITE)
    total = MetricSums(1, 0.5, 0).plus(failed).plus(MetricSums(1, math.nan, 0).with_default_fault())
    assert (total.fault, total.diagnosis) == ("first", WRITE)


def test_reason_is_parsed_only_for_a_job_of_an_earlier_release():
    task = TrainingTask(1, UpdateRule(0.1, 0.9))
    spec = JobSpec(
        "job", "mnist-2nn", "", bytes(16), 64, 8, 1, 16, task, ExecutionMode(), JOB_SIZES
    )
    reason = "loss() writes to net.scale, although it did not on the first batch"
    stored = pack(JobState.started(spec, INITIAL_STATE).ended(JobPhase.FAILED, reason))
    old_fields = msgspec.msgpack.decode(stored)[: JobState.__struct_fields__.index("ended_by")]
    assert unpack(stored, JobState).diagnosis == NO_DIAGNOSIS
    assert unpack(msgspec.msgpack.encode(old_fields), JobState).diagnosis == WRITE


def test_warning_from_before_the_first_poll_is_printed_once(capsys):
    print_submission_warning("x is left out")
    notices = MemberNotices()
    for _ in range(2):
        notices.print_warnings(job_with(warnings=["x is left out", "y is left out"]))
    assert capsys.readouterr().err == "warning: x is left out\nwarning: y is left out\n"


def test_error_of_a_program_omits_the_directory_of_its_copy(tmp_path):
    copy = tmp_path / "programs" / ("0" * 32) / "files"
    with pytest.raises(ProgramError, match=r": 'x.csv'$"), wrap_user_errors(copy, "data()"):
        (copy / "x.csv").read_text()
