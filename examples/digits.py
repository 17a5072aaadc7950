"""Handwritten digits that come with greedw, so that the examples need no download."""

from greedw_p2p.data.images.mnist import load_digits


def images():
    """Return the training and held-out (images, labels); an image is 784 bytes."""
    digits = load_digits("")
    return [(part.images.copy(), part.labels.copy()) for part in (digits.train, digits.held_out)]
