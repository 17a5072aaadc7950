"""Measure the final held-out loss with low-rank compression, in one process.

    python benchmarks/low_rank.py finetune:400:8,16 lm:300:8 --seeds 1 2

An argument is WORKLOAD:STEPS:RANKS. Each training uses greedw's compressor and int8 quantization.
The compression is linear, so one process gives the result of any number of machines. The workloads
are the scale models of wall_clock.py, and ``pooled``: two layers of MiniLM with its pooler and a
new head, whose loss is still falling steeply after a few hundred steps.
"""

import argparse
import importlib
import sys
from pathlib import Path
from typing import Any, Final

import numpy as np
import torch
from torch import nn

from greedw_p2p.compute.programs.factor_layout import factor_layout
from greedw_p2p.compute.programs.flat_layout import FlatLayout, TrainedArray
from greedw_p2p.compute.pytorch.training.compressor import Compressor
from greedw_p2p.kernels import quantization
from greedw_p2p.kernels.arrays import ALIGNED_FLOATS
from report import table

sys.path.append(str(Path(__file__).with_name("models")))
MODELS: Final[Any] = importlib.import_module("scale_models")


class _Pooled(nn.Module):
    batch = 8

    def __init__(self, classes: int) -> None:
        super().__init__()
        kind = importlib.import_module("transformers").AutoModelForSequenceClassification
        dropouts = {"hidden_dropout_prob": 0.0, "attention_probs_dropout_prob": 0.0}
        self.net = kind.from_pretrained(
            MODELS.PRETRAINED, num_labels=classes, num_hidden_layers=2, **dropouts
        )
        self.net.bert.embeddings.requires_grad_(requires_grad=False)

    def forward(self, tokens: torch.Tensor) -> torch.Tensor:
        logits: torch.Tensor = self.net(tokens, attention_mask=tokens > 0).logits
        return logits


def _pooled() -> tuple[nn.Module, object, torch.Tensor, torch.Tensor]:
    rows = MODELS.definitions()
    kinds = sorted({row[0] for row in rows})
    tokenizer = importlib.import_module("transformers").AutoTokenizer.from_pretrained(
        MODELS.PRETRAINED
    )
    tokens = tokenizer([row[2] for row in rows], truncation=True, max_length=12, padding=True)
    model, labels = _Pooled(len(kinds)), torch.tensor([kinds.index(row[0]) for row in rows])
    return model, MODELS.adamw(model, 1e-4), torch.tensor(tokens["input_ids"]), labels


def final_loss(name: str, steps: int, rank: int, seed: int) -> tuple[float, float]:
    """Return the held-out loss and the factor of fewer values. Rank 0 does not compress."""
    training = MODELS.build(name, steps, seed)
    trained = [parameter for parameter in training.model.parameters() if parameter.requires_grad]
    flat = FlatLayout.from_arrays((), [TrainedArray("", tuple(one.shape)) for one in trained])
    layout, compressor = factor_layout(flat, rank or 1), Compressor(flat.trained, rank or 1, "cpu")
    vector = np.zeros(layout.elements, np.float32)
    blocks = np.zeros(ALIGNED_FLOATS * quantization.block_count(len(vector)), np.float32)
    for batch in training.loader:
        training.loss(training.model, batch).backward()
        if rank:
            parts: list[Any] = [torch.from_numpy(view) for view in layout.views(vector)]
            compressor.begin(1)
            for number, parameter in enumerate(trained):
                compressor.write(number, parameter.grad, 1.0, parts[number])
            quantization.quantize(vector, blocks)
            quantization.dequantize(blocks, vector)
            compressor.expand(parts)
            for parameter, part in zip(trained, parts, strict=True):
                parameter.grad = part.view(parameter.shape)
        nn.utils.clip_grad_norm_(trained, training.clip_norm)
        training.optimizer.step()
        training.scheduler.step()
        training.optimizer.zero_grad()
    return MODELS.held_out_loss(training.model, training.held_out), flat.elements / layout.elements


def main() -> int:
    """Run the trainings and print the table."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("trainings", nargs="+", metavar="WORKLOAD:STEPS:RANKS")
    parser.add_argument("--seeds", type=int, nargs="+", default=[1])
    options = parser.parse_args()
    torch.set_num_threads(1)
    MODELS.WORKLOADS["pooled"] = _pooled
    rows: list[list[str]] = []
    for name, steps, ranks in (text.split(":") for text in options.trainings):
        alone = [final_loss(name, int(steps), 0, seed)[0] for seed in options.seeds]
        for rank in ranks.split(","):
            found = [final_loss(name, int(steps), int(rank), seed) for seed in options.seeds]
            changes = (100 * (loss / own - 1) for (loss, _), own in zip(found, alone, strict=True))
            losses = ", ".join(f"{loss:.3f}" for loss in alone)
            change = ", ".join(f"{one:+.1f}" for one in changes) + " %"
            rows.append([name, steps, rank, f"{found[0][1]:.1f}", losses, change])
            sys.stderr.write(f"{rows[-1]}\n")
    heading = ["workload", "steps", "rank", "times fewer values", "loss alone", "change"]
    sys.stdout.write(table(heading, rows) + "\n")
    return 0


if __name__ == "__main__":
    sys.exit(main())
