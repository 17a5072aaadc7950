"""The products of a fully connected layer, forward and backward."""

from greedw_p2p.kernels.arrays import Floats, aligned_floats
from greedw_p2p.kernels.contraction import fetch, multiply
from greedw_p2p.kernels.sparse_inputs import is_sparse, multiply_sparse, warm
from greedw_p2p.kernels.transposition import transpose


class LayerInputs:
    """A batch of a layer's inputs, shape (n, inputs), of which many may be zero.

    How they are multiplied is chosen once for all of them: the sign of a zero can depend on that,
    and no bit may depend on how threads share the work.
    """

    def __init__(self, inputs: Floats) -> None:
        # Which way is needed first, nobody knows, and nothing may be compiled within a round.
        warm()
        fetch(inputs[:0])
        self._inputs = inputs
        self._is_sparse = is_sparse(inputs)

    def write_outputs(
        self, part: tuple[slice, slice], weights: Floats, out: Floats, *, adds: bool = False
    ) -> None:
        """Write inputs[part] @ weights, or add it."""
        if self._is_sparse:
            multiply_sparse(self._inputs[part], weights, out, adds=adds)
        else:
            fetch(weights)
            multiply(self._inputs[part], weights, out, adds=adds)

    def write_gradient(self, rows: slice, gradient: Floats, sums: Floats, *, adds: bool) -> None:
        """Write some rows of the weights' gradient from that of the outputs, or add them."""
        if self._is_sparse:  # row after row, which processors foresee
            multiply_sparse(self._inputs[:, rows].T, gradient, sums[rows], adds=adds)
        else:
            fetch(sums[rows])
            multiply(self._inputs[:, rows].T, gradient, sums[rows], adds=adds)


class InputGradient:
    """Multiplies gradients with transposed weights, which stay in their place.

    The product is computed with samples and inputs exchanged: then it is the samples whose elements
    must be contiguous, and only the two small matrices are transposed, not the weights.
    """

    def __init__(self, samples_max: int, inputs_max: int, outputs_max: int) -> None:
        self._gradient = aligned_floats(samples_max * outputs_max)
        self._result = aligned_floats(samples_max * inputs_max)
        self._by_output = self._gradient.reshape(outputs_max, samples_max)

    def begin(self, gradient: Floats) -> None:
        """Take a gradient of shape (n, outputs)."""
        samples, outputs = gradient.shape
        self._by_output = self._gradient[: outputs * samples].reshape(outputs, samples)
        transpose(gradient, self._by_output)

    def write_inputs(self, weights: Floats, inputs: slice, out: Floats) -> None:
        """Write some columns of gradient @ weights.T, shape (n, inputs).

        ``weights`` has shape (inputs, outputs). Several threads may write columns of their own.
        """
        samples = self._by_output.shape[1]
        count = inputs.stop - inputs.start
        first = inputs.start * samples
        result = self._result[first : first + count * samples].reshape(count, samples)
        multiply(weights[inputs], self._by_output, result)
        transpose(result, out[:, inputs])
