"""``--steps`` on the command line, in job files and in the commands' texts."""

from collections.abc import Callable
from pathlib import Path

from greedw_cli.jobs.job_options import build_request
from greedw_cli.jobs.jobs import steps_note
from greedw_cli.status_details import JobDetails
from greedw_cli.web.status_text import progress_details

MakeJob = Callable[..., JobDetails]


def test_length_on_the_command_line_overrides_either_length_in_the_file(tmp_path: Path) -> None:
    path = tmp_path / "job.toml"
    path.write_text('kind = "mnist-2nn"\nsteps = 50\n')
    assert build_request({}, path) == {"kind": "mnist-2nn", "steps": 50}
    assert build_request({"epochs": 2}, path) == {"kind": "mnist-2nn", "epochs": 2}
    path.write_text('kind = "mnist-2nn"\nepochs = 2\n')
    assert build_request({"steps": 7}, path) == {"kind": "mnist-2nn", "steps": 7}


def test_note_explains_only_a_changed_number_of_steps(make_job: MakeJob) -> None:
    job = make_job(steps=64, batch=96)
    assert steps_note(job, None) == steps_note(job, 64) == ""
    assert steps_note(job, 50) == "--steps 50 is rounded up to 64, a whole number of rounds"


def test_dashboard_counts_a_partial_last_epoch(make_job: MakeJob) -> None:
    shape = {"samples": 100, "batch": 10, "epochs": 2, "rounds": 11, "steps": 11}
    epochs = [progress_details(make_job(round=done, **shape))[0] for done in (9, 10, 11)]
    assert epochs == ["epoch 1 of 2", "epoch 2 of 2", "epoch 2 of 2"]
