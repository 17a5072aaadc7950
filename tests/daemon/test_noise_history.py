"""The job history gives a new job the gradient noise scale of the same model and data."""

from collections.abc import Iterable
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from greedw_daemon.cluster.state_dir import StateDir
from greedw_daemon.history.job_history import JobHistoryStore
from greedw_p2p.description.local_progress import LocalSgdProgress
from greedw_p2p.description.mode import LocalSgd
from greedw_p2p.description.program_settings import (
    DIGEST_LAYOUT,
    Fingerprint,
    ProgramFindings,
    ProgramSettings,
    ScriptSettings,
)
from greedw_p2p.description.spec import JobSpec
from greedw_p2p.ids import ContentDigest, JobId
from greedw_p2p.log.history import JobRecord
from greedw_p2p.reduction.parts import NOISE_UNIT, NoiseSums
from tests.support.specs import changed_spec

from .test_job_history import history_with, record

BUILT_IN = replace(record().state.spec, samples=1_000, batch=10, epochs=10)
DATA = Fingerprint(1_000, 7)


@pytest.fixture
def directory(tmp_path: Path) -> Iterable[StateDir]:
    with StateDir.open(tmp_path / "node") as opened:
        yield opened


def program(
    arrays: int = 1, order: int = 2, frozen: float = 3.0, data: Fingerprint = DATA, **changes: Any
) -> JobSpec:
    return changed_spec(
        BUILT_IN,
        kind="program",
        data_digest=ContentDigest(DIGEST_LAYOUT.pack(arrays, order, frozen)),
        program=ProgramSettings(findings=ProgramFindings(train=data)),
        **changes,
    )


def measured(spec: JobSpec, noise_scale: int, epochs: int = 10) -> JobRecord:
    """Return a finished job of local SGD with steps of 10 samples."""
    local, name = LocalSgd(10), JobId(f"job-{noise_scale}")
    spec = changed_spec(spec, id=name, epochs=epochs, batch=10, local=local)
    noise = NoiseSums(noise_scale + 10, noise_scale * NOISE_UNIT)
    state = replace(record().state, spec=spec, next_round=spec.rounds)
    return JobRecord(replace(state, local_progress=LocalSgdProgress(noise)), None)


def test_noise_scale_survives_a_restart_and_other_options(directory: StateDir) -> None:
    history_with(directory, measured(BUILT_IN, 40), measured(program(), 50), record("exact"))
    history = JobHistoryStore(directory)
    options = {"batch": 64, "learning_rate": 0.5, "epochs": 12, "seed": 99}
    assert history.noise_scale_of(changed_spec(BUILT_IN, **options)) == 40
    assert history.noise_scale_of(program(order=9, **options)) == 50
    assert history.noise_scale_of(program(data=Fingerprint(64, 8))) == 50


@pytest.mark.parametrize(
    "other",
    [
        program(arrays=9),
        program(frozen=9.0),
        program(data=Fingerprint(1_000, 9)),
        program(order=9, data=Fingerprint()),
        changed_spec(BUILT_IN, kind="another"),
        replace(BUILT_IN, data_digest=ContentDigest(b"other")),
    ],
)
def test_noise_scale_of_another_model_or_data_set_is_not_used(
    directory: StateDir, other: JobSpec
) -> None:
    history = history_with(directory, measured(BUILT_IN, 40), measured(program(), 50))
    assert history.noise_scale_of(other) is None


def test_script_is_recognized_with_another_order_and_a_shorter_fingerprint(
    directory: StateDir,
) -> None:
    def script(count: int, **changes: Any) -> JobSpec:
        settings = ScriptSettings(steps=1_000, batches=100, batch_size=10)
        findings = ProgramFindings(train=Fingerprint(count, count), script=settings)
        return changed_spec(
            program(order=count, **changes), program=ProgramSettings(findings=findings)
        )

    history = history_with(directory, measured(script(1_000), 50))
    assert history.noise_scale_of(script(64, samples=992, batch=16)) == 50
    assert history.noise_scale_of(script(64, samples=900)) is None
    assert history.noise_scale_of(script(64, arrays=9)) is None


def test_newest_job_of_the_most_similar_length_is_used(directory: StateDir) -> None:
    jobs = (20, 10), (30, 10), (90, 100)
    history = history_with(directory, *(measured(BUILT_IN, *job) for job in jobs))
    found = [history.noise_scale_of(replace(BUILT_IN, epochs=n)) for n in (1, 20, 60, 1_000)]
    assert found == [30, 30, 90, 90]


def test_small_noise_scale_of_a_short_job_is_not_used_for_a_long_one(directory: StateDir) -> None:
    history = history_with(directory, measured(BUILT_IN, 3))
    assert [history.noise_scale_of(replace(BUILT_IN, epochs=n)) for n in (20, 21)] == [3, None]
