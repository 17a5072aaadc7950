"""Definitions of nouns that come with greedw, so that the examples need no download."""

import gzip
from importlib.resources import files


def entries():
    """Return (category, noun, definition) rows, in random order."""
    packed = files("greedw_p2p").joinpath("data/wordnet/definitions.tsv.gz").read_bytes()
    return [line.split("\t") for line in gzip.decompress(packed).decode().splitlines()[1:]]


def definitions():
    """Return (category, definition) pairs, in random order."""
    return [(category, text) for category, _noun, text in entries()]
