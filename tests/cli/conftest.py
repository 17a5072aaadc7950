import sys
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import pytest

from greedw_cli.app import main
from greedw_cli.status_details import JobDetails
from greedw_p2p.cluster.node.status import JobStage
from greedw_p2p.ids import JobId
from tests.support.statuses import changed


@dataclass(frozen=True)
class Answer:
    code: int
    out: str
    err: str


@pytest.fixture
def greedw(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> Callable[..., Answer]:
    """Return a function that runs the command in this process, like the console script."""
    monkeypatch.setattr("greedw_cli.app.defer_imports", lambda: None)  # it lasts until the exit

    def run(*arguments: object) -> Answer:
        monkeypatch.setattr(sys, "argv", ["greedw", *map(str, arguments)])
        with pytest.raises(SystemExit) as ended:
            main()
        printed = capsys.readouterr()
        code = ended.value.code
        assert code is None or isinstance(code, int)
        return Answer(code or 0, printed.out, printed.err)

    return run


@pytest.fixture
def make_job() -> Callable[..., JobDetails]:
    """Return a factory for a job in mid-training; keywords override its fields."""
    default = JobDetails(
        id=JobId("mnist-2nn-3f09ac"),
        kind="mnist-2nn",
        state=JobStage.RUNNING,
        round=1_062,
        rounds=12_500,
        epochs=400,
        batch=256,
        samples=8000,
        held_out=2000,
        loss=0.043,
        accuracy=0.9412,
        accuracy_round=31,
        digests={},
        reason="",
    )

    def make(**changes: Any) -> JobDetails:
        return changed(default, **changes)

    return make
