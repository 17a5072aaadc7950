"""Compares variants of ``samples/step_context.py`` with python. A fork computes each job."""

from importlib.util import find_spec
from textwrap import dedent

import pytest

from tests.scripts.conftest import SAMPLES, assert_same_output
from tests.scripts.forked_jobs import printed_in_fork

PACKAGES = {"loop": "greedw", "lightning": "lightning", "trainer": "transformers.trainer"}


def write_script(path, framework, source):
    """Write the sample with some further lines."""
    if not find_spec(PACKAGES[framework].partition(".")[0]):
        pytest.skip("pip install -r tests/frameworks.txt")
    path.write_text((SAMPLES / "step_context.py").read_text() + dedent(source))
    return path


@pytest.fixture
def run_forked(call, tmp_path):
    def run(framework, source, **options):
        script = write_script(tmp_path / "script.py", framework, source)
        return call(printed_in_fork, PACKAGES[framework], script, **options)

    return run


@pytest.fixture
def compare(run_forked):
    """Return a function that returns a script's warnings, and the steps that jobs have computed."""

    def compare_source(framework, source, own_steps=0, before=""):
        if before:
            run_forked(framework, before, has_jobs=False)
        output, warnings, jobs = run_forked(framework, source, has_jobs=True, own_steps=own_steps)
        print(warnings)  # noqa: T201
        assert_same_output(output, run_forked(framework, source, has_jobs=False)[0])
        return " ".join(warnings), set().union(*jobs)

    return compare_source
