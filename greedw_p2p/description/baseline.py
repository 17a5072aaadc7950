"""The accuracy and loss that a model must beat to count as having learned."""

import msgspec


class MajorityBaseline(msgspec.Struct, frozen=True):
    """The baseline of a constant classifier that knows only the class frequencies.

    ``share`` is the fraction of held-out samples in the most frequent of the ``classes`` classes.
    ``loss`` is the lowest mean loss that a constant prediction can reach.
    """

    classes: int
    share: float
    loss: float
