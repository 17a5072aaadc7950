"""The Python examples of ``docs/harness.md`` work as they are printed."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

from greedw_daemon import LocalCluster

PAGE = (Path(__file__).parents[3] / "docs" / "harness.md").read_text(encoding="utf-8")
LOCAL_EXAMPLE, SIMULATED_EXAMPLE = re.findall(r"```python\n(.*?)```", PAGE, re.DOTALL)


def output_of(example, directory):
    command = sys.executable, "-W", "error", "-c", example
    done = subprocess.run(
        command, cwd=directory, capture_output=True, text=True, timeout=500, check=False
    )
    assert (done.returncode, done.stderr) == (0, "")
    return done.stdout


@pytest.mark.slow
def test_local_example_trains_an_accurate_model(tmp_path):
    output = output_of(LOCAL_EXAMPLE, tmp_path)
    assert float(output.removeprefix("accuracy: ")) > 0.9


@pytest.mark.slow
def test_simulated_example_finishes_with_the_same_digest_each_time(tmp_path):
    output = output_of(SIMULATED_EXAMPLE, tmp_path)
    assert re.fullmatch(r"80 rounds, digest [0-9a-f]{32}\n", output)
    assert output_of(SIMULATED_EXAMPLE, tmp_path) == output


def test_listed_methods_exist():
    table = PAGE.partition("| method | effect |")[2].partition("\n\n")[0]
    methods = re.findall(r"`(\w+)\(", table)
    assert len(methods) == 11
    assert [name for name in methods if not hasattr(LocalCluster, name)] == []
