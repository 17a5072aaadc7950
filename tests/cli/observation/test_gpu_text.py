"""The GPUs and the warnings of whole runs, in ``greedw status`` and on the dashboard."""

from greedw_cli.jobs.run_rows import run_rows, table_lines
from greedw_cli.observation.status import labelled, status_lines
from greedw_daemon.events.feed import EventFeed
from greedw_daemon.runs.status import GpuStatus, RunStatus, WholeRunDetails
from greedw_p2p.cluster.log.history import RunState
from greedw_p2p.cluster.whole_runs.records import GIB
from tests.support.cli.dashboard import answers_of, daemon, node, page_of


def gpu_text(*gpus):
    return dict(status_lines(node(gpus=gpus), None)).get("GPUs")


def test_each_gpu_has_its_memory_load_and_user():
    assert gpu_text() is None
    assert gpu_text(
        GpuStatus("attic", "GPU"),
        GpuStatus("desk", "RTX", 24 * GIB, GIB // 2, 0),
        GpuStatus("shed", "RTX", 8 * GIB, 7 * GIB, None, "train-1", 4 * GIB),
    ).splitlines() == [
        "attic (GPU): no run or job",
        "desk (RTX): 0.5 of 24 GB, load 0 %, free",
        "shed (RTX): 7 of 8 GB, train-1 and another program",
    ]


def test_long_lines_are_split_for_80_columns():
    gpu = GpuStatus("desk:gpu1", "NVIDIA GeForce RTX 3090", 24 * GIB, 23 * GIB, 100, "train-3f8dbf")
    lines = labelled("GPUs", gpu_text(gpu)).splitlines()
    assert len(lines) == 2
    assert max(map(len, lines)) <= 80


def test_dashboard_shows_the_gpus_and_escapes_their_names(tmp_path):
    seen = node(gpus=(GpuStatus("desk", "<b>RTX", 24 * GIB, 22 * GIB, 90, "", 22 * GIB),))
    with daemon(tmp_path, answers_of(seen), EventFeed()):
        page = page_of(tmp_path)
    for text in ("&lt;b&gt;RTX", "22 of 24 GB", "90 %", "another program"):
        assert page.count(text) == 1


def test_warning_of_a_sweep_is_shown_in_full_only_once():
    details = WholeRunDetails("desk", warnings=("desk has numpy 2",))
    runs = tuple(
        RunStatus(f"run-{n}", RunState.QUEUED, "train.py", "laptop", True, 0, whole=details)
        for n in range(3)
    )
    seen = node(runs=runs)
    text = "\n".join(table_lines(run_rows(seen, runs), 80))
    assert text.count("warning: ") == 1
    assert "warning: desk has numpy 2 (also for 2 runs below)" in text
