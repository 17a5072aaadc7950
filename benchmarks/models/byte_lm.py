"""A byte-level transformer with 0.1 million parameters, trained on the bundled definitions."""

import gzip
from importlib.resources import files

import torch
from torch import nn
from torch.nn.functional import cross_entropy, gelu, scaled_dot_product_attention

LENGTH, WIDTH, LAYERS, HEADS, BYTES = 32, 64, 2, 2, 128
HELD_OUT = 384


class Block(nn.Module):
    def __init__(self):
        super().__init__()
        self.before_attention, self.before_mlp = nn.LayerNorm(WIDTH), nn.LayerNorm(WIDTH)
        self.qkv, self.out = nn.Linear(WIDTH, 3 * WIDTH), nn.Linear(WIDTH, WIDTH)
        self.up, self.down = nn.Linear(WIDTH, 4 * WIDTH), nn.Linear(4 * WIDTH, WIDTH)

    def forward(self, hidden):
        qkv = self.qkv(self.before_attention(hidden)).unflatten(2, (3, HEADS, -1))
        mixed = scaled_dot_product_attention(*qkv.permute(2, 0, 3, 1, 4), is_causal=True)
        hidden = hidden + self.out(mixed.transpose(1, 2).flatten(2))
        return hidden + self.down(gelu(self.up(self.before_mlp(hidden))))


class Transformer(nn.Module):
    def __init__(self):
        super().__init__()
        self.tokens = nn.Embedding(BYTES, WIDTH)
        nn.init.normal_(self.tokens.weight, std=0.1)
        self.positions = nn.Parameter(0.1 * torch.randn(LENGTH, WIDTH))
        self.blocks = nn.Sequential(*(Block() for _ in range(LAYERS)))
        self.norm, self.head = nn.LayerNorm(WIDTH), nn.Linear(WIDTH, BYTES)

    def forward(self, tokens):
        return self.head(self.norm(self.blocks(self.tokens(tokens) + self.positions)))


def model():
    return Transformer()


def data():
    packed = files("greedw_p2p").joinpath("data/wordnet/definitions.tsv.gz").read_bytes()
    rows = gzip.decompress(packed).splitlines()[1:]
    text = bytearray(b"\n".join(row.split(b"\t")[2] for row in rows))
    tokens = torch.frombuffer(text, dtype=torch.uint8).long() % BYTES
    pieces = tokens.unfold(0, LENGTH + 1, LENGTH)
    return pieces[HELD_OUT:], pieces[:HELD_OUT]


def loss(model, pieces):
    return cross_entropy(model(pieces[:, :-1]).flatten(0, 1), pieces[:, 1:].flatten())
