from collections.abc import Callable

import pytest

from greedw_cli.jobs.job_choice import choose_job
from greedw_cli.jobs.job_table import job_lines, replica
from greedw_cli.jobs.jobs import result_sentence
from greedw_cli.jobs.progress import round_text
from greedw_p2p.cluster.node.status import JobStatus
from greedw_p2p.errors import DaemonError, Exit

Make = Callable[..., JobStatus]
DIGEST = "7f3a9c0e5b11d2a4"


def test_table_fits_80_columns_without_truncating_ids(make_job: Make) -> None:
    longest = make_job(
        id="mnist-cnn-3f09ac",
        state="preparing",
        round=999_999,
        rounds=999_999,
        loss=1234.5,
        accuracy=1.0,
        digests={"attic": DIGEST},
        reason="lab-1 has failed (no word for 3 s); the job waits for it, because " * 3,
    )
    lines = job_lines([make_job(), longest])
    assert [line.split()[0] for line in lines[:3]] == ["job", "mnist-2nn-3f09ac", longest.id]
    assert max(len(line) for line in lines[:3]) <= 80
    assert lines[3] == f"  {longest.reason}"


@pytest.mark.parametrize(
    ("digests", "shown"),
    [
        ({}, "-"),
        ({"a": DIGEST}, DIGEST[:10]),
        ({"a": DIGEST, "b": DIGEST}, DIGEST[:10]),
        ({"a": DIGEST, "b": DIGEST[::-1]}, "differ!"),
        ({"a": DIGEST, "b": DIGEST[:-1] + "5"}, "differ!"),
    ],
)
def test_replica_column_shows_a_digest_only_if_all_replicas_agree(
    digests: dict[str, str], shown: str, make_job: Make
) -> None:
    assert replica(make_job(digests=digests)) == shown
    assert job_lines([make_job(digests=digests)])[1].endswith(shown)


def test_pagerank_job_shows_rank_change_instead_of_loss_and_accuracy(make_job: Make) -> None:
    ranks = make_job(
        id="pagerank-3f09ac", kind="pagerank", loss=1.2e-7, accuracy=None, held_out=0, round=84
    )
    header, _, row = job_lines([make_job(), ranks])
    assert row.split()[:4] == ["pagerank-3f09ac", "running", "84/12,500", "1.20e-07"]
    assert row.index("1.20e-07") + 8 == header.index("change") + 6
    assert "loss" not in job_lines([ranks])[0]
    assert "change" not in job_lines([make_job()])[0]
    assert row[header.index("accuracy") : header.index("replica")].strip() == ""
    assert round_text(ranks, None) == "round 84 of 12,500, change 1.20e-07"
    ended = result_sentence(ranks, 1.23, embedded=False)
    assert ended == "Done: change 1.20e-07, 84 rounds, 1.2 s."
    ended = result_sentence(make_job(kind="pagerank", round=20, rounds=20), 1, embedded=False)
    assert "reached the limit of 20 rounds" in ended


def test_job_is_chosen_by_any_unique_id_prefix(make_job: Make) -> None:
    jobs = [make_job(id=name) for name in ("a-1", "a-12", "b-2")]
    assert choose_job(jobs, "b").id == "b-2"
    assert choose_job(jobs, "a-12").id == "a-12"
    assert choose_job(jobs, "a-1").id == "a-1"  # an exact match wins over a longer id
    with pytest.raises(DaemonError) as ambiguous:
        choose_job(jobs, "a")
    assert ambiguous.value.exit_code == Exit.WRONG_USAGE
    assert "a-1, a-12" in ambiguous.value.hint
    for wrong in ("c", "", "2"):
        with pytest.raises(DaemonError, match="no job"):
            choose_job(jobs, wrong)


def test_default_job_is_the_running_one_or_else_the_only_active_one(make_job: Make) -> None:
    ended = [make_job(id=state, state=state) for state in ("finished", "stopped", "failed")]
    with pytest.raises(DaemonError, match="no job is running"):
        choose_job(ended, None)
    assert choose_job([*ended, make_job(id="b", state="waiting")], None).id == "b"
    others = [make_job(id="q", state="queued"), make_job(id="b", state="preparing")]
    assert choose_job([*others, make_job(id="a")], None).id == "a"
    assert choose_job(others, None).id == "b"
    with pytest.raises(DaemonError, match="more than one"):
        choose_job([*others, make_job(id="c", state="preparing")], None)


def test_data_description_is_shown_below_the_job(make_job: Callable[..., JobStatus]) -> None:
    job = make_job(data_description=("24 texts in 2 classes", "a note"), reason="stopped by a user")
    assert job_lines([job])[2:] == ["  24 texts in 2 classes", "  stopped by a user"]
