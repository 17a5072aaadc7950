"""Text batches and sparse embedding updates for TextCNN.

The embedding has one row per word, and a round touches (uses) a few hundred rows. Only the touched
rows are reduced: row k of the gradient belongs to the k-th smallest token ID in the texts of the
whole round, regardless of which node computes them. Partial sums therefore line up on all nodes
without communication. Untouched rows and their optimizer state stay unchanged, as with PyTorch's
sparse gradients.
"""

from collections.abc import Callable
from typing import Final

import numpy as np

from greedw_p2p.compute.models.text_cnn import BORDER, TextCnn, Texts
from greedw_p2p.compute.optim.optimizer import Optimizer, Step
from greedw_p2p.data.language.texts import Corpus, TextSet
from greedw_p2p.data.permutation import EpochOrders
from greedw_p2p.description.spec import JobSpec
from greedw_p2p.description.text_settings import TextSettings
from greedw_p2p.errors import JobError
from greedw_p2p.kernels.arrays import Floats, aligned_floats, padded
from greedw_p2p.kernels.dropout import Keys, sample_keys
from greedw_p2p.kernels.embedding import NO_INDEX, Indices
from greedw_p2p.kernels.pixels import Order
from greedw_p2p.kernels.softmax import Labels
from greedw_p2p.kernels.texts import find_rows, max_distinct, pack
from greedw_p2p.kernels.thread_pool import PROCESS_DEFAULTS, split_elements
from greedw_p2p.kernels.time_pooling import Spans

SCANNED_TOKENS_MAX: Final = 200_000_000
"""Maximum tokens scanned to count touched rows (a few seconds). Longer jobs use an upper bound."""

EPOCH_OVERHEAD_TOKENS: Final = 50_000
"""Fixed cost of scanning an epoch, expressed in tokens. Most of it is computing the permutation."""

_NO_KEYS: Final[Keys] = np.empty(0, np.uint64)
_NO_ROWS: Final[Indices] = np.empty(0, np.int32)


def max_touched_rows(corpus: Corpus, seed: int, batch: int, epochs: int) -> int:
    """Return the maximum number of distinct words in any round of a job.

    If counting would exceed ``SCANNED_TOKENS_MAX``, return an upper bound instead.
    """
    if epochs * (len(corpus.tokens) + EPOCH_OVERHEAD_TOKENS) > SCANNED_TOKENS_MAX:
        longest = int(np.diff(corpus.starts).max())
        return min(batch * longest, int(corpus.tokens.max()))
    orders = EpochOrders(seed, len(corpus))
    seen = np.empty(int(corpus.tokens.max()) + 1, np.int64)
    return max(
        max_distinct(corpus.tokens, corpus.starts, orders.of(epoch), batch, seen)
        for epoch in range(epochs)
    )


class TouchedRows:
    """Finds the embedding rows that a round touches, and caches them for the latest round."""

    def __init__(self, spec: JobSpec, settings: TextSettings, corpus: Corpus) -> None:
        """Allow up to ``settings.touched`` rows per round. With 0, the embedding is frozen."""
        self.orders: Final = EpochOrders(spec.seed, spec.samples)
        self._spec = spec
        self._corpus = corpus
        self._touched_max = settings.touched
        self._round = -1
        self._tokens: Order = np.empty(0, np.int64)
        self._row_of = np.full(settings.vocabulary, NO_INDEX, np.int32)

    def tokens(self, round_number: int) -> Order:
        """Return the tokens whose rows a round touches, in ascending order.

        Raises:
            JobError: the round has more distinct tokens than the spec allows.
        """
        if round_number != self._round and self._touched_max:
            self._index_round(round_number)
        return self._tokens

    def find_rows(self, round_number: int, tokens: Indices, rows: Indices) -> None:
        """Write the gradient row of each of ``tokens`` in this round into ``rows``."""
        self.tokens(round_number)
        missing = find_rows(self._row_of, tokens, rows)
        assert not (missing and self._touched_max), "a word without a row would lose its gradient"

    def _index_round(self, round_number: int) -> None:
        start, stop = self._spec.batch_range(round_number)
        order = self._sample_order_of(round_number)[start:stop]
        starts = self._corpus.starts
        is_touched = np.zeros(len(self._row_of), np.bool_)
        spans = zip(starts[order].tolist(), starts[order + 1].tolist(), strict=True)
        is_touched[np.concatenate([self._corpus.tokens[first:end] for first, end in spans])] = True
        tokens = np.flatnonzero(is_touched)
        if len(tokens) > self._touched_max:
            raise JobError(
                f"round {round_number} has {len(tokens)} different words, the job's spec allows "
                f"{self._touched_max}"
            )
        self._row_of[self._tokens] = NO_INDEX
        self._row_of[tokens] = np.arange(len(tokens), dtype=np.int32)
        self._tokens, self._round = tokens, round_number

    def _sample_order_of(self, round_number: int) -> Order:
        return self.orders.of(self._spec.epoch_of(round_number))


class TextSamples:
    """TextCNN batches. Implements :class:`greedw_p2p.compute.jobs.built_in.training.Samples`."""

    def __init__(self, texts: TextSet, touched: TouchedRows, seed: int, samples_max: int) -> None:
        self._texts = texts
        self._touched = touched
        self._seed = seed
        self._tokens, self._rows = np.empty(
            (2, samples_max * (texts.longest + BORDER) + BORDER), np.int32
        )
        self._labels = np.empty(samples_max, texts.train.labels.dtype)
        self._firsts, self._stops = np.empty((2, samples_max), np.int32)

    def training_batch(self, round_number: int, block: Order) -> tuple[Texts, Labels]:
        """Return training texts with their gradient rows and dropout keys."""
        tokens, spans = self._concatenate(self._texts.train, block)
        rows = self._rows[: len(tokens)]
        self._touched.find_rows(round_number, tokens, rows)
        keys = sample_keys(self._seed, round_number, block)
        return Texts(tokens, spans, rows, keys), self._labels_of(self._texts.train, block)

    def held_out(self, block: Order) -> tuple[Texts, Labels]:
        """Return held-out texts."""
        tokens, spans = self._concatenate(self._texts.held_out, block)
        return Texts(tokens, spans, _NO_ROWS, _NO_KEYS), self._labels_of(
            self._texts.held_out, block
        )

    def _labels_of(self, corpus: Corpus, block: Order) -> Labels:
        # The default mode, "raise", would make a copy first.
        return np.take(corpus.labels, block, out=self._labels[: len(block)], mode="clip")

    def _concatenate(self, corpus: Corpus, block: Order) -> tuple[Indices, Spans]:
        spans = Spans(self._firsts[: len(block)], self._stops[: len(block)])
        count = pack(
            corpus.tokens, corpus.starts, block, BORDER, self._tokens, spans.firsts, spans.stops
        )
        return self._tokens[:count], spans


class SparseEmbeddingUpdate:
    """Sparse update. Implements :class:`greedw_p2p.compute.jobs.built_in.training.Update`.

    The optimizer runs on a compact state that holds the touched rows and all non-embedding
    parameters. All untouched rows are copied to the new state. Its memory usually holds them
    already, but may instead hold a partly fetched state, and one wrong row would make the replicas
    diverge. Only an in-place update skips the copy.
    """

    def __init__(
        self,
        optimizer: Optimizer,
        model: TextCnn,
        settings: TextSettings,
        touched: Callable[[int], Order],
    ) -> None:
        """Allocate the compact state. ``touched`` returns the tokens of a round's gradient."""
        self.rows: Final = optimizer.rows
        self._optimizer = optimizer
        self._model = model
        self._touched = touched
        self._dimension = settings.dimension
        elements = sum(model.buckets)
        self._dense_elements = elements - padded(settings.touched * settings.dimension)
        self._thread_pool = PROCESS_DEFAULTS.thread_pool
        self._state, self._new_state = aligned_floats(2, optimizer.rows, elements)

    def apply(self, state: Floats, gradient: Floats, new_state: Floats, step: Step) -> None:
        """Write the state after one step. ``gradient`` is the mean of round ``step.number - 1``."""
        tokens, dense_elements = self._touched(step.number - 1), self._dense_elements
        words, touched = self._embedding(state), self._embedding(self._state)
        new_words, new_touched = self._embedding(new_state), self._embedding(self._new_state)
        # This copy can be most of a round's memory traffic.
        runs = split_elements(
            self._thread_pool, state.shape[1] - dense_elements, 2 * state.itemsize * self.rows
        )
        copied = () if np.may_share_memory(state, new_state) else runs

        def read(_thread: int, number: int) -> None:
            part, row = divmod(number, self.rows)
            if part < len(copied):
                new_state[row, dense_elements:][runs[part]] = state[row, dense_elements:][
                    runs[part]
                ]
                return
            self._state[row, :dense_elements] = state[row, :dense_elements]
            # Fancy indexing would make a copy first, and so would the default mode, "raise".
            np.take(words[row], tokens, axis=0, out=touched[row, : len(tokens)], mode="clip")

        def write(_thread: int, row: int) -> None:
            new_state[row, :dense_elements] = self._new_state[row, :dense_elements]
            new_words[row, tokens] = new_touched[row, : len(tokens)]

        self._thread_pool.run((len(copied) + 1) * self.rows, read, threads_max=len(runs))
        self._optimizer.apply(self._state, gradient, self._new_state, step)
        self._thread_pool.run(self.rows, write, threads_max=len(runs))
        self._model.constrain(new_state[0])

    def _embedding(self, state: Floats) -> Floats:
        """Return a view of a state's embeddings, with shape (vectors, words, dimension)."""
        words = (state.shape[1] - self._dense_elements) // self._dimension
        part = state[:, self._dense_elements : self._dense_elements + words * self._dimension]
        return part.reshape(len(state), words, self._dimension)
