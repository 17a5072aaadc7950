"""``torch.compile`` in scripts that run as ranks on real daemons."""

import pytest

from tests.ranks.comparison import WAIT_S, enter_project, needs, recorded

pytestmark = needs("torch", "transformers")


@pytest.mark.parametrize(
    ("command", "count"),
    [
        ("compiled_loops.py", 4),
        ("--fastest compiled_loops.py", 4),
        ("compiled_loops.py --trainer", 1),
    ],
)
def test_compiled_training_equals_eager_training(
    trio, greedw, tmp_path, monkeypatch, command, count
):
    enter_project(tmp_path / "project", monkeypatch)
    words = "--state-dir", trio.first.state_dir, "--ranks", 2, *command.split()
    done = greedw("run", *words, limit_s=WAIT_S)

    assert done.code == 0, done
    assert recorded("distances") == 2 * [pytest.approx(count * [0], abs=1e-5)]
