"""Matrix products of a fully connected layer's forward and backward passes."""

from greedw_p2p.kernels.arrays import Floats, aligned_floats
from greedw_p2p.kernels.contraction import multiply, prefetch
from greedw_p2p.kernels.sparse_inputs import is_sparse, multiply_sparse, warm
from greedw_p2p.kernels.transposition import transpose


class LayerInputs:
    """A batch of a layer's inputs, shape (n, inputs), which may be sparse.

    The sparse or dense kernel is chosen once for the whole batch. The two kernels can produce zeros
    of different sign, and the result must not depend on how the work is divided among threads.
    """

    def __init__(self, inputs: Floats) -> None:
        # Load both kernels: either may be needed first, and compiling must not happen during a
        # round.
        warm()
        prefetch(inputs[:0])
        self._inputs = inputs
        self._is_sparse = is_sparse(inputs)

    def write_outputs(
        self, part: tuple[slice, slice], weights: Floats, out: Floats, *, accumulate: bool = False
    ) -> None:
        """Write inputs[part] @ weights to ``out``, or add it."""
        if self._is_sparse:
            multiply_sparse(self._inputs[part], weights, out, accumulate=accumulate)
        else:
            prefetch(weights)
            multiply(self._inputs[part], weights, out, accumulate=accumulate)

    def write_gradient(
        self, rows: slice, gradient: Floats, sums: Floats, *, accumulate: bool
    ) -> None:
        """Write or add ``rows`` of the weight gradient, given the gradient of the outputs."""
        if self._is_sparse:  # sequential access, so no prefetch is needed
            multiply_sparse(self._inputs[:, rows].T, gradient, sums[rows], accumulate=accumulate)
        else:
            prefetch(sums[rows])
            multiply(self._inputs[:, rows].T, gradient, sums[rows], accumulate=accumulate)


class InputGradient:
    """Product of a gradient with the transposed weights, without copying the weights.

    The transposed product is computed, so the sample dimension must be contiguous. Only the two
    small matrices are then transposed, not the weights.
    """

    def __init__(self, samples_max: int, inputs_max: int, outputs_max: int) -> None:
        self._gradient = aligned_floats(samples_max * outputs_max)
        self._result = aligned_floats(samples_max * inputs_max)
        self._by_output = self._gradient.reshape(outputs_max, samples_max)

    def set_gradient(self, gradient: Floats) -> None:
        """Set the gradient of the outputs, shape (n, outputs)."""
        samples, outputs = gradient.shape
        self._by_output = self._gradient[: outputs * samples].reshape(outputs, samples)
        transpose(gradient, self._by_output)

    def write_inputs(self, weights: Floats, inputs: slice, out: Floats) -> None:
        """Write the columns ``inputs`` of gradient @ weights.T, shape (n, inputs).

        ``weights`` has shape (inputs, outputs). Threads may write disjoint columns concurrently.
        """
        samples = self._by_output.shape[1]
        count = inputs.stop - inputs.start
        first = inputs.start * samples
        result = self._result[first : first + count * samples].reshape(count, samples)
        multiply(weights[inputs], self._by_output, result)
        transpose(result, out[:, inputs])
