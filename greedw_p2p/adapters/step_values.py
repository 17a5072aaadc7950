"""The values that a training step records besides its loss."""

from typing import Final

GRADIENT_NORM: Final = "gradient norm"
"""The name of a step's gradient norm before clipping, among the values that the job returns."""


class StepValues:
    """The values of a step that records none."""

    names: tuple[str, ...] = ()
    """The values that the job returns. The user's process finds them, and members get them."""
