"""The scale models of benchmarks/wall_clock.py, as a script with a ``greedw.train`` loop.

    python scale_models.py finetune|lora|lm|cnn --steps 400

It runs at full speed unless a GPU is emulated (see emulated_gpu.py). The seed determines the
initial weights and all batches, and there is no dropout. The pretrained layers are loaded without
transformers, whose import on all emulated machines would keep the host's cores busy.
"""

import argparse
import gzip
import time
from importlib.resources import files
from types import SimpleNamespace

import torch
from emulated_gpu import EmulatedSequential
from torch import nn
from torch.nn.functional import cross_entropy, gelu, scaled_dot_product_attention
from torch.utils.data import DataLoader, TensorDataset

import greedw

PRETRAINED = "sentence-transformers/all-MiniLM-L6-v2"
HELD_OUT, EVALUATION_BATCH, INTERIM_BATCHES = 2000, 125, 4
CHECKPOINTS, CLIP_NORM, HEAD_WIDTH = 2, 1.0, 32


class Embeddings(nn.Module):
    def __init__(self, tokens, positions):
        super().__init__()
        self.tokens = nn.Embedding.from_pretrained(tokens, freeze=False)
        self.positions, self.norm = nn.Parameter(positions), nn.LayerNorm(tokens.shape[1], 1e-12)

    def forward(self, tokens):
        return self.norm(self.tokens(tokens) + self.positions)


class Attention(nn.Module):
    def __init__(self, width, *, is_causal):
        super().__init__()
        self.query, self.key, self.value, self.out = (nn.Linear(width, width) for _ in range(4))
        self.norm, self.is_causal = nn.LayerNorm(width), is_causal

    def forward(self, hidden):
        heads = (
            each(hidden).unflatten(2, (-1, HEAD_WIDTH)).transpose(1, 2)
            for each in (self.query, self.key, self.value)
        )
        mixed = scaled_dot_product_attention(*heads, is_causal=self.is_causal)
        return self.norm(hidden + self.out(mixed.transpose(1, 2).flatten(2)))


class FeedForward(nn.Module):
    def __init__(self, width):
        super().__init__()
        self.up, self.down = nn.Linear(width, 4 * width), nn.Linear(4 * width, width)
        self.norm = nn.LayerNorm(width)

    def forward(self, hidden):
        return self.norm(hidden + self.down(gelu(self.up(hidden))))


class MeanClassifier(nn.Linear):
    def forward(self, hidden):
        return super().forward(hidden.mean(1))


class LoraLinear(nn.Module):
    def __init__(self, base, rank):
        super().__init__()
        self.base = base
        self.a = nn.Linear(base.in_features, rank, bias=False)
        self.b = nn.Linear(rank, base.out_features, bias=False)
        nn.init.zeros_(self.b.weight)

    def forward(self, hidden):
        return self.base(hidden) + self.b(self.a(hidden))


def definitions():
    packed = files("greedw_p2p").joinpath("data/wordnet/definitions.tsv.gz").read_bytes()
    return [line.split("\t") for line in gzip.decompress(packed).decode().splitlines()[1:]]


def pretrained(depth, vocabulary, length=12):
    """Return MiniLM's first layers with a new classifier, and the tokens and labels of all texts.

    Only the most frequent tokens are kept. Short texts repeat, so no attention mask is needed.
    """
    from huggingface_hub import hf_hub_download  # noqa: PLC0415
    from safetensors.torch import load_file  # noqa: PLC0415
    from tokenizers import Tokenizer  # noqa: PLC0415

    rows, tokenizer = (
        definitions(),
        Tokenizer.from_file(hf_hub_download(PRETRAINED, "tokenizer.json")),
    )
    tokenizer.no_padding()
    encoded = tokenizer.encode_batch_fast([row[2][:80] for row in rows], add_special_tokens=False)
    tokens = torch.tensor([(each.ids * length)[:length] for each in encoded])
    frequent = tokens.flatten().bincount().argsort(descending=True, stable=True)[: vocabulary - 1]
    known = tokens.where(torch.isin(tokens, frequent), tokenizer.token_to_id("[UNK]"))
    kept, tokens = known.unique(return_inverse=True)
    kinds = sorted({row[0] for row in rows})

    weights = load_file(hf_hub_download(PRETRAINED, "model.safetensors"))
    words, positions, types = (
        weights[f"embeddings.{kind}_embeddings.weight"]
        for kind in ("word", "position", "token_type")
    )
    layers, width = [Embeddings(words[kept], positions[1 : 1 + length] + types[0])], words.shape[1]
    modules = {"embeddings.LayerNorm": layers[0].norm}
    for prefix in (f"encoder.layer.{number}" for number in range(depth)):
        attention, feed_forward = Attention(width, is_causal=False), FeedForward(width)
        layers += [attention, feed_forward]
        modules |= {
            f"{prefix}.attention.self.query": attention.query,
            f"{prefix}.attention.self.key": attention.key,
            f"{prefix}.attention.self.value": attention.value,
            f"{prefix}.attention.output.dense": attention.out,
            f"{prefix}.attention.output.LayerNorm": attention.norm,
            f"{prefix}.intermediate.dense": feed_forward.up,
            f"{prefix}.output.dense": feed_forward.down,
            f"{prefix}.output.LayerNorm": feed_forward.norm,
        }
    for name, module in modules.items():
        module.load_state_dict({kind: weights[f"{name}.{kind}"] for kind in ("weight", "bias")})
    labels = torch.tensor([kinds.index(row[0]) for row in rows])
    return [*layers, MeanClassifier(width, len(kinds))], tokens, labels


def adamw(model, rate):
    return torch.optim.AdamW([p for p in model.parameters() if p.requires_grad], rate, fused=True)


def finetune():
    # As in DistilBERT, the embeddings are a third of the parameters.
    layers, tokens, labels = pretrained(depth=1, vocabulary=2400)
    model = EmulatedSequential(24, *layers)
    return model, adamw(model, 1e-4), tokens, labels


def lora():
    layers, tokens, labels = pretrained(depth=3, vocabulary=8000)
    for layer in layers[:-1]:
        layer.requires_grad_(requires_grad=False)
        for name, module in list(layer.named_children()):
            if isinstance(module, nn.Linear):
                setattr(layer, name, LoraLinear(module, rank=32))
    model = EmulatedSequential(24, *layers)
    return model, adamw(model, 1e-3), tokens, labels


def lm(width=192, length=24, characters=128):
    text = bytearray("\n".join(row[2] for row in definitions()).encode())
    tokens = torch.frombuffer(text, dtype=torch.uint8).long() % characters
    pieces = tokens.unfold(0, length + 1, length)
    layers = [Embeddings(0.02 * torch.randn(characters, width), 0.02 * torch.randn(length, width))]
    for _ in range(2):
        layers += [Attention(width, is_causal=True), FeedForward(width)]
    model = EmulatedSequential(24, *layers, nn.Linear(width, characters))
    return model, adamw(model, 2e-3), pieces[:, :-1], pieces[:, 1:]


def cnn():
    from greedw_p2p.data.images.mnist import load_digits  # noqa: PLC0415

    digits = load_digits("")
    parts = [digits.held_out, *[digits.train] * 3]
    images = torch.cat([torch.tensor(part.images) for part in parts]).view(-1, 1, 28, 28)
    labels = torch.cat([torch.tensor(part.labels) for part in parts]).long()
    # On clean digits, a few images determine the loss, and it varies by far more than 2 %.
    noisy = torch.randn(images.shape).mul_(0.8).add_(images, alpha=1 / 255)
    blocks = (
        nn.Sequential(nn.Conv2d(ins, outs, 3, 2, 1, bias=False), nn.BatchNorm2d(outs), nn.ReLU())
        for ins, outs in ((1, 32), (32, 64), (64, 128), (128, 512))
    )
    head = nn.Sequential(nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(512, 10))
    model = EmulatedSequential(48, *blocks, head)
    optimizer = torch.optim.SGD(model.parameters(), 0.1, 0.9, weight_decay=1e-4, fused=True)
    return model, optimizer, noisy, labels


WORKLOADS = {"finetune": finetune, "lora": lora, "lm": lm, "cnn": cnn}


def loss(model, batch):
    inputs, targets = batch
    return cross_entropy(model(inputs).flatten(0, -2), targets.flatten())


def build(name, steps, seed=1, checkpoints=CHECKPOINTS, batches_per_step=1):
    """Return the parts of a training. Its loader has one global batch for each step."""
    torch.manual_seed(seed)
    model, optimizer, inputs, targets = WORKLOADS[name]()
    global_batch = batches_per_step * model.batch
    samples, count = steps * global_batch, len(inputs) - HELD_OUT
    order = (
        HELD_OUT + torch.cat([torch.randperm(count) for _ in range(0, samples, count)])[:samples]
    )
    warmup = max(steps // 10, 1)
    held_out = (each[:HELD_OUT].split(EVALUATION_BATCH) for each in (inputs, targets))
    return SimpleNamespace(
        model=model,
        loader=DataLoader(TensorDataset(inputs[order], targets[order]), global_batch),
        optimizer=optimizer,
        scheduler=torch.optim.lr_scheduler.LambdaLR(
            optimizer,
            lambda step: min((step + 1) / warmup, (steps - step) / max(steps - warmup, 1)),
        ),
        loss=loss,
        clip_norm=CLIP_NORM,
        keep_every=-(-steps // checkpoints),
        held_out=(batches := list(zip(*held_out, strict=True))),
        interim_held_out=batches[:INTERIM_BATCHES],
    )


@torch.no_grad()
def held_out_loss(model, batches):
    model.eval()
    total = sum(float(loss(model, batch)) for batch in batches)
    model.train()
    return total / len(batches)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("workload", choices=WORKLOADS)
    parser.add_argument("--steps", type=int, required=True)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--checkpoints", type=int, default=CHECKPOINTS)
    options = parser.parse_args()
    training = build(options.workload, options.steps, options.seed, options.checkpoints)
    model, optimizer = training.model, training.optimizer
    for step in greedw.train(
        model,
        training.loader,
        optimizer,
        loss,
        steps=options.steps,
        scheduler=training.scheduler,
        clip_norm=training.clip_norm,
        keep_every=training.keep_every,
    ):
        print(f"step {step.number} training {step.loss:.5f} at {time.time():.3f}", flush=True)
        if step.ends_epoch or step.number % training.keep_every == 0:
            batches = training.held_out if step.ends_epoch else training.interim_held_out
            found = held_out_loss(model, batches)
            print(f"step {step.number} held-out {found:.5f} at {time.time():.3f}", flush=True)
            torch.save([model.state_dict(), optimizer.state_dict()], "checkpoint.pt")


if __name__ == "__main__":
    main()
