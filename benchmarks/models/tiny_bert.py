"""BERT-Tiny, fine-tuned to predict the category of a bundled definition.

The embeddings are frozen, which leaves 0.4 of 4.4 million parameters to train.
"""

import gzip
from importlib.resources import files

import torch
from torch.utils.data import TensorDataset
from transformers import BertForSequenceClassification, BertTokenizer

NAME = "google/bert_uncased_L-2_H-128_A-2"
LENGTH, HELD_OUT = 16, 600

PACKED = files("greedw_p2p").joinpath("data/wordnet/definitions.tsv.gz").read_bytes()
ROWS = [line.split("\t") for line in gzip.decompress(PACKED).decode().splitlines()[1:]]
CATEGORIES = sorted({row[0] for row in ROWS})


def model():
    bert = BertForSequenceClassification.from_pretrained(
        NAME, num_labels=len(CATEGORIES), hidden_dropout_prob=0.0, attention_probs_dropout_prob=0.0
    )
    bert.bert.embeddings.requires_grad_(requires_grad=False)
    return bert.train()


def data():
    tokens = BertTokenizer.from_pretrained(NAME)(
        [row[2] for row in ROWS], padding="max_length", truncation=True, max_length=LENGTH
    )["input_ids"]
    tokens, labels = torch.tensor(tokens), torch.tensor([CATEGORIES.index(row[0]) for row in ROWS])
    return (
        TensorDataset(tokens[HELD_OUT:], labels[HELD_OUT:]),
        TensorDataset(tokens[:HELD_OUT], labels[:HELD_OUT]),
    )


def loss(model, batch):
    tokens, labels = batch
    return model(tokens, attention_mask=tokens != 0, labels=labels).loss
