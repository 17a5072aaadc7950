"""Softmax with cross-entropy loss, forward and backward in one pass."""

import math
from typing import Final

import numpy as np
from numpy.typing import NDArray

from greedw_p2p.kernels.arrays import Floats
from greedw_p2p.kernels.compiled import compiled

Labels = NDArray[np.uint8]
"""Class indices, shape (n,), each below the number of logits. Kernels do not check this."""


def softmax_cross_entropy_reference(
    logits: Floats, bias: Floats, labels: Labels, bias_gradient: Floats
) -> tuple[float, int]:
    """Compute the loss of logits + bias, and replace ``logits`` by the summed loss's gradient.

    Exponentials are computed in float64. A sample is correct if its first largest logit matches its
    label. A NaN logit makes the sample's loss and gradient NaN, and the sample counts as incorrect.

    Args:
        logits: shape (n, classes).
        bias: shape (classes,).
        labels: shape (n,).
        bias_gradient: shape (classes,); the rows of the gradient are added to it in order.

    Returns:
        The loss summed over the samples, and the number of correct samples.
    """
    np.add(logits, bias, out=logits)
    shifted = logits.astype(np.float64) - logits.max(axis=1, keepdims=True)
    exponentials = np.exp(shifted)
    totals = exponentials.sum(axis=1, keepdims=True)
    rows = np.arange(len(labels))
    losses = np.log(totals[:, 0]) - shifted[rows, labels]
    correct = (logits.argmax(axis=1) == labels) & ~np.isnan(losses)
    logits[...] = exponentials / totals
    logits[rows, labels] -= np.float32(1)
    for row in logits:
        bias_gradient += row
    return float(losses.sum()), int(correct.sum())


def _softmax_cross_entropy(
    logits: Floats, bias: Floats, labels: Labels, bias_gradient: Floats
) -> tuple[float, int]:
    classes = logits.shape[1]
    exponentials = np.empty(classes, dtype=np.float64)
    loss_sum = 0.0
    correct = 0
    for row in range(logits.shape[0]):
        label = labels[row]
        best = 0
        for column in range(classes):
            logits[row, column] += bias[column]
            if logits[row, column] > logits[row, best]:
                best = column
        # NaN never compares as larger, so the maximum may be a number; NaN propagates via the sum.
        largest = np.float64(logits[row, best])
        total = 0.0
        for column in range(classes):
            exponentials[column] = exponential(np.float64(logits[row, column]) - largest)
            total += exponentials[column]
        loss = logarithm(total) - (np.float64(logits[row, label]) - largest)
        loss_sum += loss
        if best == label and not math.isnan(loss):
            correct += 1
        for column in range(classes):
            probability = np.float32(exponentials[column] / total)
            if column == label:
                probability -= np.float32(1)
            logits[row, column] = probability
            bias_gradient[column] += probability
    return loss_sum, correct


softmax_cross_entropy: Final = compiled(_softmax_cross_entropy)
"""Compiled version of :func:`softmax_cross_entropy_reference`; bit-identical on every host. It
matches the reference only within float tolerance, because numpy's exponentials differ in the last
bit."""


# exp and log are implemented here because C libraries differ in the last bit between versions and
# CPUs.
#
# Source: W. J. Cody, W. Waite, "Software Manual for the Elementary Functions" (1980), for the
# argument reduction. The polynomials are Taylor series.
_LOG2_E: Final = 1.4426950408889634
_LN2_HIGH: Final = 0.6931471803691238
"""The leading 33 bits of ln 2, so that its products with small integers are exact."""
_LN2_LOW: Final = 1.9082149292705877e-10

_EXP_ARGUMENT_MAX: Final = 709.0
_EXP_ARGUMENT_MIN: Final = -745.0

_INVERSE_FACTORIALS: Final = tuple(1 / math.factorial(n) for n in range(13, -1, -1))
_INVERSE_ODD_NUMBERS: Final = tuple(1 / n for n in range(23, 0, -2))


def _exponential(x: float) -> float:
    """Return e**x within 2 ulp; infinity for x >= 709 and zero for x < -745."""
    if not x < _EXP_ARGUMENT_MAX:
        return x * math.inf  # NaN stays NaN
    if x < _EXP_ARGUMENT_MIN:
        return 0.0
    power = math.floor(x * _LOG2_E + 0.5)
    remainder = (x - power * _LN2_HIGH) - power * _LN2_LOW
    total = 0.0
    for factor in _INVERSE_FACTORIALS:
        total = total * remainder + factor
    return math.ldexp(total, int(power))


exponential: Final = compiled(_exponential)


def _logarithm(x: float) -> float:
    """Return the natural logarithm of a finite positive number, or NaN for NaN."""
    if math.isnan(x):
        return x
    mantissa, power = math.frexp(x)
    if mantissa < math.sqrt(0.5):
        mantissa, power = 2 * mantissa, power - 1
    # ln(mantissa) = 2 * artanh(ratio), and the ratio's magnitude is below 0.172.
    ratio = (mantissa - 1) / (mantissa + 1)
    square = ratio * ratio
    total = 0.0
    for factor in _INVERSE_ODD_NUMBERS:
        total = total * square + factor
    return power * _LN2_HIGH + (2 * ratio * total + power * _LN2_LOW)


logarithm: Final = compiled(_logarithm)
