"""Print each model's gradient digest and loss, which test_equal_bits.py compares.

The last step of each model is repeated with every optimizer, unless the script is run with the
argument ``losses``.
"""

import hashlib
import json
import sys
from collections.abc import Iterable

import numpy as np

from greedw_p2p.compute.models.text_cnn import Texts
from greedw_p2p.compute.optim.optimizer import Optimizer, Step
from greedw_p2p.description.kinds import TEXT_CNN, training_kinds
from greedw_p2p.description.optimizer_settings import OptimizerKind, OptimizerSettings
from greedw_p2p.description.text_settings import TextSettings
from greedw_p2p.kernels.arrays import aligned_floats
from greedw_p2p.kernels.dropout import sample_keys
from greedw_p2p.kernels.simd import LANES
from greedw_p2p.kernels.time_pooling import Spans
from greedw_p2p.loading.registry import open_model

SAMPLES = 11
STEPS = 3
WORDS = 29
SIZES = TextSettings(vocabulary=50, dimension=30, classes=10, longest=WORDS, touched=50)


def texts(rng: np.random.Generator, step: int) -> Texts:
    """Return texts of random words. The gradient has one row per vocabulary entry."""
    tokens = rng.integers(1, SIZES.vocabulary, SAMPLES * WORDS, dtype=np.int32)
    firsts = np.arange(0, len(tokens), WORDS, dtype=np.int32)
    keys = sample_keys(1, step, np.arange(SAMPLES))
    return Texts(tokens, Spans(firsts, firsts + np.int32(WORDS)), tokens, keys)


def digests(optimizer_kinds: Iterable[OptimizerKind] = tuple(OptimizerKind)) -> dict[str, object]:
    """Train each model for a few steps on random data and return its digest and loss."""
    results: dict[str, object] = {"lanes": LANES}
    momentum = Optimizer(OptimizerSettings(), 0.9)
    for kind in training_kinds():
        model, rng = open_model(kind, SIZES), np.random.default_rng(1)
        elements = sum(model.buckets)
        gradient, states = aligned_floats(elements), [aligned_floats(2, elements) for _ in "ab"]
        states[0][...] = 0
        model.initial_parameters(1, states[0][0])
        content = hashlib.sha256()
        loss_sum = 0.0
        for step in range(STEPS):
            is_text = kind == TEXT_CNN
            inputs = texts(rng, step) if is_text else rng.random((SAMPLES, 784), np.float32)
            labels = rng.integers(0, 10, SAMPLES, dtype=np.uint8)
            score = model.gradient(states[0][0], inputs, labels, gradient, ready=lambda _: None)
            momentum.apply(states[0], gradient, states[1], Step(1, 0.01))
            states.reverse()
            content.update(gradient.data)
            loss_sum += score.loss_sum
        content.update(states[0].data)
        for optimizer_kind in optimizer_kinds:
            optimizer = Optimizer(OptimizerSettings(optimizer_kind, 0.01, clip_norm=0.1), 0.9)
            state, new_state = (np.zeros((optimizer.rows, elements), np.float32) for _ in "ab")
            state[0] = states[0][0]
            optimizer.apply(state, gradient, new_state, Step(3, 0.01))
            content.update(new_state.data)
        results[kind] = {"digest": content.hexdigest(), "loss": loss_sum}
    return results


if __name__ == "__main__":
    sys.stdout.write(json.dumps(digests(()) if sys.argv[1:] == ["losses"] else digests()))
