"""A textbook float64 TextCNN that processes one text at a time, and test batches for it."""

from typing import Any

import numpy as np
from numpy.typing import NDArray

from greedw_p2p.compute.models.layout import Layout
from greedw_p2p.compute.models.text_cnn import BORDER, HIDDEN, MAPS, WIDTHS, Texts, shapes_of
from greedw_p2p.description.text_settings import TextSettings
from greedw_p2p.kernels.arrays import Floats, aligned_floats
from greedw_p2p.kernels.dropout import drop_half_reference, sample_keys
from greedw_p2p.kernels.embedding import NO_INDEX
from greedw_p2p.kernels.softmax import Labels
from greedw_p2p.kernels.time_pooling import Spans

Doubles = NDArray[np.float64]

SETTINGS = TextSettings(vocabulary=40, dimension=12, classes=5, longest=30, touched=25)


def named(vector: Floats, settings: TextSettings = SETTINGS) -> dict[str, Floats]:
    return Layout(shapes_of(settings)).named_views(vector)


def gradient_arrays(vector: Floats, settings: TextSettings = SETTINGS) -> dict[str, Floats]:
    shapes = list(shapes_of(settings))
    shapes[-1] = ("embedding", (settings.touched, settings.dimension))
    return Layout(tuple(shapes)).named_views(vector)


def parameters(seed: int, settings: TextSettings = SETTINGS) -> Floats:
    vector, rng = aligned_floats(Layout(shapes_of(settings)).elements), np.random.default_rng(seed)
    vector[...] = 0
    for name, array in named(vector, settings).items():
        array[...] = rng.standard_normal(array.shape) * (0.5 if name == "embedding" else 0.2)
    named(vector, settings)["embedding"][0] = 0
    return vector


def batch(
    seed: int, lengths: list[int], settings: TextSettings = SETTINGS
) -> tuple[Texts, Labels, NDArray[np.int64]]:
    """Return texts of the given lengths, their labels, and the token of each gradient row."""
    rng = np.random.default_rng(seed)
    touched = np.sort(
        rng.choice(np.arange(1, settings.vocabulary), max(settings.touched, 1), replace=False)
    )
    border = np.zeros(BORDER, np.int64)
    pieces, stops = [border], list[int]()
    for length in lengths:
        pieces += [rng.choice(touched, length), border]
        stops.append(sum(len(piece) for piece in pieces))
    tokens = np.concatenate(pieces)
    firsts = np.array(stops) - np.array(lengths) - 2 * BORDER
    row_of = np.full(settings.vocabulary, NO_INDEX)
    if settings.touched:
        row_of[touched] = np.arange(len(touched))
    texts = Texts(
        tokens.astype(np.int32),
        Spans(firsts.astype(np.int32), np.array(stops, np.int32)),
        row_of[tokens].astype(np.int32),
        sample_keys(seed, 3, np.arange(len(lengths))),
    )
    return texts, rng.integers(0, settings.classes, len(lengths), dtype=np.uint8), touched


def reference(
    arrays: dict[str, NDArray[Any]], texts: Texts, labels: Labels
) -> tuple[float, dict[str, Doubles]]:
    """Return the summed loss and the gradients. The embedding gradient has all rows."""
    weights = {name: array.astype(np.float64) for name, array in arrays.items()}
    gradients = {name: np.zeros_like(array) for name, array in weights.items()}
    kept = np.ones((len(labels), HIDDEN), np.float32)
    drop_half_reference(kept, texts.keys)
    loss_sum = 0.0
    for text, label in enumerate(labels):
        tokens = texts.tokens[texts.spans.firsts[text] : texts.spans.stops[text]]
        rows = weights["embedding"][tokens]
        responses = [
            np.stack([rows[i : i + k].ravel() for i in range(len(rows) - k + 1)])
            @ weights[f"w{k}"].T
            for k in WIDTHS
        ]
        best = np.concatenate(
            [one.max(0) + weights[f"b{k}"] for one, k in zip(responses, WIDTHS, strict=True)]
        )
        hidden = np.maximum(best, 0) * kept[text]
        logits = hidden @ weights["w"] + weights["b"]
        shifted = logits - logits.max()
        probabilities = np.exp(shifted) / np.exp(shifted).sum()
        loss_sum -= float(np.log(probabilities[label]))
        probabilities[label] -= 1
        gradients["b"] += probabilities
        gradients["w"] += np.outer(hidden, probabilities)
        back = weights["w"] @ probabilities * kept[text] * (best > 0)
        for number, width in enumerate(WIDTHS):
            own = back[number * MAPS : (number + 1) * MAPS]
            gradients[f"b{width}"] += own
            for column, place in enumerate(responses[number].argmax(0)):
                seen = slice(place, place + width)
                gradients[f"w{width}"][column] += own[column] * rows[seen].ravel()
                spread = (own[column] * weights[f"w{width}"][column]).reshape(width, -1)
                np.add.at(gradients["embedding"], tokens[seen], spread)
    gradients["embedding"][0] = 0
    return loss_sum, gradients
