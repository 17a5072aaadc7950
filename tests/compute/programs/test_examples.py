"""Each example trains for a few small rounds without a download."""

import sys
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from greedw_p2p.description.mode import Reduction
from greedw_p2p.loading.main_file import load

from .rounds import Rounds, spec_of

EXAMPLES = Path(__file__).parents[3] / "examples"
NO_TORCH = "PyTorch is not installed: pip install '.[torch]'"


def train(name: str, rounds: int = 4, **settings: object) -> Rounds:
    training = Rounds(spec_of(EXAMPLES / f"{name}.py", **settings))
    for _ in range(rounds):
        training.step()
    assert np.mean(training.losses[rounds // 2 :]) < np.mean(training.losses[: rounds // 2])
    return training


@pytest.mark.slow
def test_numpy_example_learns_digits() -> None:
    trained = train("arrays", 40, batch=32, micro_batch_size=16)
    assert trained.replica.evaluate(0, 200).correct > 100


@pytest.mark.slow
def test_cnn_example_with_batch_norm_learns_digits() -> None:
    pytest.importorskip("torch", reason=NO_TORCH).set_num_threads(1)
    trained = train("cnn", 20, batch=32, micro_batch_size=16, learning_rate=0.05)
    assert trained.arrays()["1.num_batches_tracked"] == 20


@pytest.mark.slow
def test_gpt_example_learns_characters() -> None:
    pytest.importorskip("torch", reason=NO_TORCH).set_num_threads(1)
    trained = train("gpt", 4, batch=4, micro_batch_size=2)
    assert trained.losses[-1] < np.log(256)


@pytest.mark.slow
@pytest.mark.parametrize("reduction", [Reduction.FLOAT32, Reduction.INT8])
def test_lora_example_sends_only_adapter_and_classifier_parameters(
    tmp_path: Path, reduction: Reduction
) -> None:
    pytest.importorskip("torch", reason=NO_TORCH).set_num_threads(1)
    hub = pytest.importorskip("transformers", reason="transformers is not installed")
    pytest.importorskip("peft", reason="peft is not installed")
    words = ["[PAD]", "[UNK]", "[CLS]", "[SEP]", "[MASK]", "a", "the", "of", "or", "in", "and"]
    (tmp_path / "vocab.txt").write_text("\n".join(words))
    hub.DistilBertTokenizer(str(tmp_path / "vocab.txt")).save_pretrained(tmp_path)
    sizes = hub.DistilBertConfig(
        vocab_size=len(words), dim=16, hidden_dim=32, n_heads=2, n_layers=1
    )
    hub.DistilBertModel(sizes).save_pretrained(tmp_path)
    program: Any = load(str(EXAMPLES / "lora.py"))
    program.train = program.train[:8]
    sys.modules["lora"].NAME = str(tmp_path)
    trained = train("lora", 12, batch=8, epochs=12, reduction=reduction)
    names = {place.name for place in trained.flat.locations}
    assert len(names) == 8
    assert all("lora" in name or "classifier" in name for name in names)
