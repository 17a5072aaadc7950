"""TextCNN training steps in greedw and PyTorch, used only by ``greedw bench kernels``."""

# Some of PyTorch's functions have no annotations.
# pyright: reportUnknownMemberType=false

from collections.abc import Callable
from typing import Any, Final

import numpy as np
from numpy.typing import NDArray

from greedw_cli.measuring.torch_models import with_threads
from greedw_p2p.compute.jobs.built_in.texts import SparseEmbeddingUpdate
from greedw_p2p.compute.models.text_cnn import HIDDEN, MAPS, WIDTHS, TextCnn, Texts
from greedw_p2p.compute.optim.optimizer import Optimizer, Step
from greedw_p2p.data.language.texts import TextSet, load_texts
from greedw_p2p.description.kinds import ADAM_LEARNING_RATE
from greedw_p2p.description.optimizer_settings import OptimizerKind, OptimizerSettings
from greedw_p2p.description.text_settings import DIMENSION, TextSettings
from greedw_p2p.kernels.arrays import aligned_floats
from greedw_p2p.kernels.dropout import sample_keys
from greedw_p2p.kernels.time_pooling import Spans

SEED: Final = 1

Tokens = NDArray[np.int32]
Labels = NDArray[np.uint8]


def text_steps(
    count: int, words: int, *, with_torch: bool, threads: int = 1
) -> list[Callable[[], None]]:
    """Return greedw's step function and optionally PyTorch's, on ``count`` unpadded texts.

    The texts are the WordNet definitions bundled with greedw, concatenated and split into pieces of
    ``words`` words. Both implementations use Adam and a sparse embedding gradient that covers only
    the rows in the batch.
    """
    texts = load_texts("")
    tokens = texts.train.tokens[: count * words].reshape(count, words)
    labels = texts.train.labels[:count]
    steps = [_greedw_step(texts, tokens, labels)]
    if with_torch:
        steps.append(_torch_step(texts, tokens, labels, threads))
    return steps


def _greedw_step(texts: TextSet, tokens: Tokens, labels: Labels) -> Callable[[], None]:
    count, words = tokens.shape
    touched, rows = np.unique(tokens.astype(np.int64), return_inverse=True)
    settings = TextSettings(texts.tokens, DIMENSION, len(texts.classes), words, len(touched))
    model = TextCnn(settings)
    optimizer = Optimizer(OptimizerSettings(OptimizerKind.ADAM))
    update = SparseEmbeddingUpdate(optimizer, model, settings, lambda _round: touched)
    starts = np.arange(0, count * words, words, dtype=np.int32)
    batch = Texts(
        tokens.reshape(-1),
        Spans(starts, starts + np.int32(words)),
        rows.reshape(-1).astype(np.int32),
        sample_keys(SEED, 0, np.arange(count, dtype=np.int64)),
    )
    gradient = aligned_floats(sum(model.buckets))
    states = [aligned_floats(update.rows, model.elements) for _ in range(2)]
    states[0][...] = 0
    model.initial_parameters(SEED, states[0][0])
    update_step = Step(1, ADAM_LEARNING_RATE)

    def step() -> None:
        model.gradient(states[0][0], batch, labels, gradient, ready=lambda _bucket: None)
        update.apply(states[0], gradient, states[1], update_step)
        states.reverse()

    return step


def _torch_step(texts: TextSet, tokens: Tokens, labels: Labels, threads: int) -> Callable[[], None]:
    """Return PyTorch's step function in its fastest form, with SparseAdam and fused Adam."""
    import torch  # noqa: PLC0415

    torch.manual_seed(SEED)
    embedding, filters, last = torch_text_cnn(texts.tokens, DIMENSION, len(texts.classes))
    dense = [*filters.parameters(), *last.parameters()]
    optimizers: tuple[torch.optim.Optimizer, ...] = (
        torch.optim.SparseAdam(embedding.parameters(), lr=ADAM_LEARNING_RATE),
        torch.optim.Adam(dense, lr=ADAM_LEARNING_RATE, fused=True),
    )
    batch = torch.from_numpy(tokens.astype(np.int64))
    targets = torch.from_numpy(labels.astype(np.int64))
    functions = torch.nn.functional

    def step() -> None:
        for optimizer in optimizers:
            optimizer.zero_grad(set_to_none=True)
        hidden = torch_hidden(embedding, filters, batch)
        logits = last(functions.dropout(hidden, 0.5))
        functions.cross_entropy(logits, targets).backward()
        for optimizer in optimizers:
            optimizer.step()

    return with_threads(threads, step)


def torch_text_cnn(words: int, dimension: int, classes: int) -> tuple[Any, Any, Any]:
    """Return the embedding, the convolutions and the output layer as PyTorch modules."""
    from torch import nn  # noqa: PLC0415

    filters = nn.ModuleList([nn.Conv1d(dimension, MAPS, width) for width in WIDTHS])
    return nn.Embedding(words, dimension, sparse=True), filters, nn.Linear(HIDDEN, classes)


def torch_hidden(embedding: Any, filters: Any, tokens: Any) -> Any:  # noqa: ANN401
    """Return the max-pooled convolution features of equal-length texts, shape (n, 300)."""
    import torch  # noqa: PLC0415

    rows = embedding(tokens).transpose(1, 2)
    return torch.cat([torch.relu(one(rows)).amax(2) for one in filters], 1)
