"""The trainers of TRL and sentence-transformers under ``greedw run``, compared with python."""

import re
from importlib.util import find_spec

import pytest

from tests.scripts.conftest import (
    WAIT_S,
    Reference,
    assert_same_output,
    assert_same_values,
    assert_stays_on_cluster,
)

pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]'")
pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("project")]


@pytest.fixture(scope="module", autouse=True)
def _fork(fork_transformers):
    """Use the framework's fork server."""


def compare(greedw, pair, options, *arguments, lacks=None):
    reference = Reference.start("trainer_subclasses.py", "alone", *arguments)
    words = *options, "trainer_subclasses.py", "out", *arguments
    done = greedw("run", "--state-dir", pair.first.state_dir, *words, limit_s=WAIT_S)

    assert_stays_on_cluster(done)
    assert re.findall(r"cannot return (.*?):", done.err) == ([lacks] if lacks else [])
    assert_same_output(done.out, re.sub(rf" {lacks} \S+", "", reference.output()))
    assert_same_values("out", "alone")
    return done


@pytest.mark.skipif(not find_spec("trl"), reason="pip install trl")
def test_sft_trainer_logs_the_metrics_of_python_from_parts_of_batches(greedw, pair):
    done = compare(greedw, pair, ["--together", "--micro-batch", "2"], "--trl")

    assert all(name in done.out for name in ("grad_norm", "mean_token_accuracy", "num_tokens"))


@pytest.mark.skipif(
    not find_spec("sentence_transformers"), reason="pip install sentence-transformers"
)
def test_sentence_transformer_with_negatives_from_its_batch_trains_as_with_python(greedw, pair):
    done = compare(greedw, pair, ["--together"])

    assert "grad_norm" in done.out
    assert "batches stay whole" in done.err


@pytest.mark.skipif(not find_spec("trl"), reason="pip install trl")
def test_packing_of_sft_trainer_needs_no_other_command(greedw, pair):
    # With packing, TRL's count includes the padding, which differs in a part of a batch.
    done = compare(greedw, pair, ["--together"], "--trl", "--packing", lacks="num_tokens")

    assert "Machines: a and b. Mode: all-reduce" in done.err
    assert "greedw run" not in done.err


@pytest.mark.skipif(not find_spec("trl"), reason="pip install trl")
def test_sft_trainer_uses_the_cluster_if_its_attention_needs_autocast(greedw, pair):
    words = "--together", "trainer_subclasses.py", "out", "--trl", "--half-attention"
    done = greedw("run", "--state-dir", pair.first.state_dir, *words, limit_s=WAIT_S)

    assert_stays_on_cluster(done)
    assert "stay whole" not in done.err
    assert all(name in done.out for name in ("entropy", "mean_token_accuracy", "num_tokens"))
