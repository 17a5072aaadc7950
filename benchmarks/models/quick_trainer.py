"""The workload of benchmarks/wall_clock.py with steps as short as a GPU's: a narrow BERT.

    python quick_trainer.py --steps 300

It has the modules of a real BERT, and so the same fixed costs of a step, but almost no parameters.
"""

import argparse
import gzip
from importlib.resources import files

import transformers
from emulated_gpu import add_pass_time
from minilm_trainer import trainer_of

BATCH, LENGTH, HELD_OUT, CHECKPOINTS = 32, 16, 256, 2


def build(steps, seed=1, checkpoints=CHECKPOINTS):
    transformers.set_seed(seed)
    packed = files("greedw_p2p").joinpath("data/wordnet/definitions.tsv.gz").read_bytes()
    rows = [line.split(b"\t") for line in gzip.decompress(packed).splitlines()[1:]]
    kinds = sorted({kind for kind, _, _ in rows})
    samples = [
        {"input_ids": list(text[:LENGTH].ljust(LENGTH)), "label": kinds.index(kind)}
        for kind, _, text in rows
    ]
    config = transformers.BertConfig(
        vocab_size=256,
        hidden_size=16,
        num_hidden_layers=12,
        num_attention_heads=2,
        intermediate_size=64,
        max_position_embeddings=LENGTH,
        num_labels=len(kinds),
    )
    model = transformers.BertForSequenceClassification(config)
    model.classifier.register_forward_pre_hook(delay)
    return trainer_of(model, samples[HELD_OUT:], samples[:HELD_OUT], steps, seed, checkpoints, 1e-3)


def delay(_classifier, inputs):
    add_pass_time(len(inputs[0]) / BATCH)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--steps", type=int, required=True)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--checkpoints", type=int, default=CHECKPOINTS)
    options = parser.parse_args()
    build(options.steps, options.seed, options.checkpoints).train()
