"""The texts of a run: its advice, its shares, its mode and its notes."""

import ast
import re
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest
from msgspec import structs
from packaging.requirements import Requirement

from greedw_cli.jobs import member_notices, program_start
from greedw_cli.jobs.member_notices import MemberNotices
from greedw_cli.jobs.program_environment import _missing_or_old
from greedw_cli.jobs.rank_text import closing_lines
from greedw_cli.jobs.run_advice import command_with, refusal_hint
from greedw_cli.jobs.sample_shares import mean_step_samples, samples_of
from greedw_cli.jobs.script_waits import is_routine_wait
from greedw_cli.jobs.time_text import machines_text
from greedw_daemon.jobs.submissions import _notable_speedup
from greedw_daemon.runs.record import RunRecord
from greedw_daemon.runs.status import RankDetails
from greedw_p2p.cluster.node.status import JobStage
from greedw_p2p.compute.program_errors import NeedsRanksError, ProgramError, StreamingError
from greedw_p2p.description.program_settings import ScriptSettings
from greedw_p2p.errors import Cause, DaemonError, JobRefusedError, with_hint
from greedw_p2p.scripts.refusals.rank_advice import RankAdvice
from tests.support.cli.node_details import TIMING
from tests.support.conventions.source_rules import ROOT, check
from tests.support.statuses import job_with

RECORD = RunRecord(b"/p", (b"train.py", b"a b"), 0)

RUN_SOURCES = {
    "cli/greedw_cli": (
        "scripts/**/*", "slurm/*", "jobs/member_notices", "jobs/program_*", "jobs/r*", "jobs/s*",
        "jobs/jobs", "jobs/mode_text", "jobs/time_text", "waiting",
    ),
    "daemon/greedw_daemon": (
        "control/job_calls", "jobs/**/*", "ranks/**/*", "runs/*", "worker/**/*"
    ),
    "greedw_p2p": (
        "scripts/**/*", "loading/*", "compute/analysis/*", "compute/interception/*",
        "compute/programs/**/*", "compute/pytorch/**/*", "compute/shipping/*", "cluster/pending/*",
        "cluster/ranks/*", "cluster/node/scheduling/refusals",
    ),
}  # fmt: skip
"""The code whose texts a run prints. The commands that manage a cluster do speak of members."""

INTERNAL_TERMS = re.compile(r"\bmembers?\b|further job|worth its start|runs? (it )?unchanged", re.I)

RELEASED_TEXTS = ("no connected member has a state of the run ",)
"""The commands of earlier releases match these texts."""


def internal_terms(tree):
    """Find the terms in texts other than docstrings and assertions."""
    match tree:
        case (
            ast.Expr(value=ast.Constant())
            | ast.Assert()
            | ast.Call(func=ast.Name(id="AssertionError"))
        ):
            pass
        case ast.Constant(value=str(text)) if " " in text and INTERNAL_TERMS.search(text):
            if text not in RELEASED_TEXTS:
                yield tree.lineno, text
        case _:
            for child in ast.iter_child_nodes(tree):
                yield from internal_terms(child)


@pytest.mark.boundary
@pytest.mark.slow
def test_messages_of_runs_have_no_internal_terms():
    found = [[*(ROOT / top).glob(f"{one}.py")] for top in RUN_SOURCES for one in RUN_SOURCES[top]]
    assert all(found)
    assert check((path for paths in found for path in paths), internal_terms) == []


def test_internal_term_is_found_only_in_a_message():
    source = '"the members"\nassert x, "a member"\nwarn(f"{x} on the members")'
    assert list(internal_terms(ast.parse(source))) == [(3, " on the members")]


def test_command_for_ranks_keeps_the_options_that_ranks_accept():
    options = b'{"together": true, "fastest": true, "micro_batch": 2, "without": ["pi"]}'
    given = {"extra": (b"/p/data", b"/q"), "variables": (b"HF_TOKEN",), "keep_every": 5}
    assert command_with(structs.replace(RECORD, options=options, **given), "--ranks", "all") == (
        "greedw run --ranks all --without pi --fastest --with data --with /q --env HF_TOKEN "
        "train.py 'a b'"
    )


@pytest.mark.parametrize(
    ("processes", "ranks", "effect"), [("1", "all", "batch grows"), ("3", "3", "same global batch")]
)
def test_script_with_its_own_processes_keeps_their_number_unless_it_is_one(
    processes, ranks, effect
):
    hint = refusal_hint(NeedsRanksError("refused", ranks=processes), RECORD)
    assert effect in hint
    assert hint.endswith(f": greedw run --ranks {ranks} train.py 'a b'")


@pytest.mark.parametrize(
    ("framework", "error", "is_advised"),
    [
        ("Trainer", StreamingError("streams"), True),
        ("", StreamingError("streams"), False),
        ("Trainer", ProgramError("full", cause=Cause.NO_ROOM), False),
        ("Trainer", ProgramError("fails"), True),
        ("Trainer", JobRefusedError("out of memory"), True),
        ("Trainer", JobRefusedError("out of memory", cause=Cause.UNSUITABLE_DEVICE), False),
        ("Trainer", JobRefusedError("fails"), False),
        ("Trainer", JobRefusedError("forbidden", cause=Cause.PROGRAMS_FORBIDDEN), False),
        ("Trainer", DaemonError("no quorum"), False),
    ],
)
def test_ranks_are_advised_only_if_they_can_help(framework, error, is_advised):
    assert RankAdvice("COMMAND", framework).hint_for(error).endswith("COMMAND") == is_advised


@pytest.mark.parametrize("kind", [ProgramError, StreamingError])
def test_obstacle_gets_its_own_remedy_or_ranks_but_never_both(kind):
    advice, error = RankAdvice("COMMAND", "Trainer"), kind("refused", hint="own remedy")
    hint = advice.hint_for(error)
    is_stream = kind is StreamingError
    assert ("own remedy" in hint, "COMMAND" in hint) == (not is_stream, is_stream)


def test_advice_after_a_workers_refusal_depends_on_each_machines_memory():
    advice = RankAdvice("COMMAND", "Trainer")
    text = advice.added_to_refusal("out of memory", ())
    assert text.startswith("out of memory. If each machine has the memory")
    assert text.endswith(advice.hint_for(JobRefusedError("out of memory")))
    assert advice.added_to_refusal("fails; own remedy", ()) == "fails; own remedy"


@pytest.mark.parametrize(
    ("machines", "lost", "restarts", "end"),
    [
        ("aab", (), 0, "Samples: a 67 %, b 33 %, if all ranks have equal batches."),
        ("aa", (), 1, "Samples since the last restart: a 100 %."),
        ("ab", (1,), 0, "lost ranks: 1."),
    ],
)
def test_shares_of_ranks_state_their_assumption(machines, lost, restarts, end):
    assert closing_lines(RankDetails(tuple(machines), lost, restarts), 1)[0].endswith(end)


def test_no_lower_case_hint_follows_a_full_stop():
    assert [with_hint("x", hint) for hint in ("", "use y", "Use y")] == [
        "x",
        "x; use y",
        "x. Use y",
    ]


@pytest.mark.parametrize(
    ("used_steps", "is_solo", "expected"),
    [(None, False, (60, 40)), (5, False, (30, 20)), (15, True, (110, 40))],
)
def test_shares_count_the_steps_that_the_script_has_used(used_steps, is_solo, expected):
    nodes = SimpleNamespace(name="desk", samples=60), SimpleNamespace(name="shed", samples=40)
    reply = SimpleNamespace(audit=SimpleNamespace(known=True, nodes=nodes))
    timing = structs.replace(TIMING, single_node=is_solo)
    job = structs.replace(job_with(samples=100, batch=10), timing=timing)
    samples = samples_of(SimpleNamespace(send=lambda _: reply), job, used_steps)
    assert (samples["desk"], samples["shed"]) == expected


def test_mode_line_names_a_late_machine_and_skips_frequent_changes(capsys):
    notices = MemberNotices()
    notices.expected = {"desk", "shed"}
    for machines in [("desk",), ("desk", "shed")] * 3:
        timing = structs.replace(TIMING, machines=machines)
        notices.print_mode(structs.replace(job_with(state="running"), timing=timing))
    first, second = capsys.readouterr().err.splitlines()
    assert "Not ready yet: shed." in first
    assert second == "Machines: desk and shed. Mode: all-reduce every step."


def test_end_of_the_mode_lines_after_a_rejoin_is_noted_once(capsys):
    notices = MemberNotices()
    for timing in None, TIMING, None, None:
        notices.print_mode(structs.replace(job_with(state="running"), timing=timing))
    mode, note = capsys.readouterr().err.splitlines()
    assert mode.startswith("Machines: ")
    assert "only greedw status shows" in note
    assert "restart" not in note, "a new address has the same effect"


MODE_CHANGES = {
    "short drop-outs": ({0: "ab", 9: "a", 15: "ab", 36: "a", 42: "ab"}, {0: "ab"}),
    "long drop-out": ({0: "ab", 9: "a", 60: "ab"}, {0: "ab", 39: "a", 90: "ab"}),
    "new machines": ({0: "a", 3: "ab", 6: "abc"}, {0: "a", 3: "ab", 6: "abc"}),
    "successive changes": ({0: "abc", 9: "ab", 30: "ac"}, {0: "abc", 39: "ac"}),
    "single-node mode": ({0: "ab", 9: "a", 60: "A"}, {0: "ab", 39: "a", 90: "A"}),
    "change before the end": ({0: "ab", 111: "a"}, {0: "ab", 120: "a"}),
    "single-node mode at the end": ({0: "ab", 120: "A"}, {0: "ab", 120: "A"}),
    "short last batch": ({0: "ab", 120: "a"}, {0: "ab"}),
}
"""The machines and the printed ones, by seconds. A capital letter is a solo trainer."""

B_IS_MISSING = {"long drop-out": [39], "successive changes": [39], "single-node mode": [39, 90]}
"""The seconds of the lines that name the missing machine. The line of an ended job does not."""


def job_on(machines, state="running"):
    names = tuple(machines.lower())
    timing = structs.replace(TIMING, machines=names, single_node=machines.isupper())
    return structs.replace(job_with(state=state), timing=timing)


@pytest.mark.parametrize("case", MODE_CHANGES)
def test_mode_lines_follow_lasting_changes(monkeypatch, capsys, case):
    changes, expected = MODE_CHANGES[case]
    notices = MemberNotices()
    machines = ""
    printed = {}
    for now_s in range(0, 121, 3):
        monkeypatch.setattr(member_notices, "time", SimpleNamespace(monotonic=lambda s=now_s: s))
        machines = changes.get(now_s, machines)
        notices.print_mode(job_on(machines, "finished" if now_s == 120 else "running"))
        if line := capsys.readouterr().err.strip():
            printed[now_s] = line
    remarks = dict.fromkeys(
        B_IS_MISSING.get(case, ()), " Not computing: b; greedw status says why."
    )
    assert printed == {
        at_s: machines_text(job_on(names)) + remarks.get(at_s, "")
        for at_s, names in expected.items()
    }


@pytest.mark.parametrize(("steps", "speedup"), [(100, None), (1000, 2)])
def test_fastest_is_recommended_to_a_script_only_if_it_saves_minutes(steps, speedup):
    chosen = SimpleNamespace(default_ns=2e9, step_ns=1, mode=SimpleNamespace(progress_ns=1e9))
    assert _notable_speedup(SimpleNamespace(script=ScriptSettings(steps, 1)), chosen) == speedup


def test_note_on_packages_advises_no_downgrade():
    declared = map(Requirement, ("pytest==1.0", "rich<1", "typer>=99", "absent-package==1"))
    assert {one.name for one in _missing_or_old(declared)} == {"typer", "absent-package"}


def test_upload_beside_the_training_shows_no_wait_and_no_start_file(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    monkeypatch.setattr(program_start, "reporting_wait", lambda _: pytest.fail("a wait is shown"))
    Path("train.py").touch()
    Path("start.pt").write_bytes(bytes(2 * program_start.BUNDLED_BYTES_MAX))
    program = program_start.PackedProgram.of(Path("train.py"), [Path("start.pt")], (), ())
    client = SimpleNamespace(send=lambda _: SimpleNamespace(missing=((0, 1),)))
    client.with_longer_timeout = lambda _: client
    program_start.upload_program(client, replace(program, start_file="start.pt"), is_awaited=False)
    assert capsys.readouterr().err.startswith("Files sent with the job: train.py; ")


@pytest.mark.parametrize("has_quorum", [True, False])
def test_pause_of_the_rounds_is_routine_with_a_quorum(has_quorum):
    node = SimpleNamespace(hears_quorum=has_quorum)
    assert is_routine_wait(node, SimpleNamespace(state=JobStage.WAITING)) == has_quorum


@pytest.mark.parametrize("steps", [70, 200, 1000])
def test_own_steps_count_whole_in_a_training_of_any_length(steps):
    settings = ScriptSettings(steps=steps, batches=400, accumulate=2)

    assert mean_step_samples(settings, 4 * settings.batches_read) == 8
