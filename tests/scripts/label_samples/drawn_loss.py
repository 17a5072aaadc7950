"""drawn_loss.py DIRECTORY SEED: a padded training whose loss, data and batches a seed draws.

Many losses depend on the grouping of their samples, but only through a rare kind of sample.
"""

# ruff: noqa: S311, T201

import random
import sys
from types import SimpleNamespace

import composed_loss
import torch
from torch import nn
from torch.nn.functional import cross_entropy, pad
from torch.nn.utils.rnn import pad_sequence

LEARNING_RATE = 0.25
USUAL_LENGTH_MAX = 24
FIRST_COMPOSED_SEED = 10_000

HARMLESS = ("plain", "tokens", "logged", "unused-names", "unlabeled", "two-fields", "checked")
TRAPS = {
    "tasks": (
        "first-task", "task-name", "task-weight", "largest-task", "collated-task", "task-list",
        "mixed-tasks", "mixed-names",
    ),
    "masks": (*["answers"] * 3, "masked-mean", "read-count", "any-flag", "extra-field"),
    "lengths": ("long-branch", "length-window", "positions", "last-window", "short-branch", "leak"),
}  # fmt: skip


def draw_case(seed):
    draw = random.Random(seed)
    kinds = [*HARMLESS * 4, *(kind for some in TRAPS.values() for kind in some)]
    kind = kinds[seed * 11 % len(kinds)]  # consecutive seeds cover all kinds
    batch = 1 if kind == "answers" and draw.random() < 0.7 else draw.choice((1, 2, 3, 4, 4, 8))
    parts = None
    if seed >= FIRST_COMPOSED_SEED:
        kind, batch = "composed", draw.choice((1, 3, 4, 4, 8, 8))
        number = seed - FIRST_COMPOSED_SEED
        parts = composed_loss.draw_parts(draw, number)
        if batch == 1 and number % 2 and number < 2 * len(composed_loss.COUPLINGS):
            batch = 4  # each coupling meets a batch that could be split
    accumulate = draw.choice([n for n in (1, 2, 4, 8) if 4 <= n * batch <= 16])
    return SimpleNamespace(
        seed=seed,
        kind=kind,
        parts=parts,
        batch=batch,
        accumulate=accumulate,
        samples=draw.randrange(70, 110),
        first_rare=draw.choice((48, 64) if parts else (0, 40, 48, 64)),
        collation=draw.choice(("right", "right", "right", "multiple", "sorted")),
        has_equal_start=draw.random() < 0.08 and not parts,
    )


def draw_samples(case):
    draw, samples = random.Random(case.seed), []
    rare = set(draw.sample(range(case.first_rare, case.samples), 5))
    has_unlabeled = case.kind == "unlabeled" and case.batch > 3
    for number in range(case.samples):
        length = min(4 + int(draw.lognormvariate(1.5, 0.9)), USUAL_LENGTH_MAX)
        length = 12 if case.has_equal_start and number < 64 else length
        is_rare, answer = number in rare, draw.randint(1, 6) if case.kind == "two-fields" else 2
        if is_rare:
            rare_lengths = {"short-branch": 2, "length-window": 17}
            is_longer = case.kind in TRAPS["lengths"] or draw.random() < 0.2
            length = rare_lengths.get(case.kind, draw.choice((26, 31, 60)) if is_longer else 7)
            answer = 4 if case.kind == "answers" else 9
        elif case.kind == "length-window" and length == 17:
            length = 16
        has_own_task = case.kind.startswith("mixed")
        task = (
            is_rare if has_own_task else any(n // case.batch == number // case.batch for n in rare)
        )
        samples.append({
            "ids": torch.tensor([draw.randrange(1, 20) for _ in range(length)]),
            "answer": torch.tensor([draw.randrange(3) for _ in range(answer)]),
            "label": -100 if is_rare and has_unlabeled else number % 3,
            "task": int(task),
            "flag": is_rare,
        })  # fmt: skip
    return samples


def collate(case, rows):
    if case.collation == "sorted":
        rows = sorted(rows, key=lambda row: -len(row["ids"]))
    ids = pad_sequence([row["ids"] for row in rows], batch_first=True)
    batch = {
        "ids": pad(ids, (0, -ids.shape[1] % 4)) if case.collation == "multiple" else ids,
        **{key: torch.tensor([row[key] for row in rows]) for key in ("label", "task", "flag")},
    }
    if case.kind in {"answers", "two-fields"}:
        answers = [row["answer"] for row in rows]
        batch["answer"] = pad_sequence(answers, batch_first=True, padding_value=-100)
    if "name" in case.kind:
        batch["name"] = ["ab"[row["task"]] for row in rows]
    if case.kind == "collated-task":
        batch["task"] = torch.full((len(rows),), rows[0]["task"])
    if case.kind == "extra-field" and any(row["flag"] for row in rows):
        batch["boost"] = torch.full((len(rows),), 3.0)
    return batch


class Model(nn.Module):
    def __init__(self):
        super().__init__()
        self.embedding = nn.Embedding(20, 6)
        self.heads = nn.ModuleList(nn.Linear(6, 3) for _ in range(2))
        self.register_buffer("task_weights", torch.tensor([1.0, 3.0]))


def scale_of(kind, ids):
    """Return a factor that depends on the padded length."""
    match kind:
        case "long-branch":
            return 2 if ids.shape[1] > USUAL_LENGTH_MAX else 1
        case "short-branch":
            return 2 if ids.size(1) - 1 < 3 else 1
        case "length-window":
            return 2 if 16 < ids.shape[1] < 18 else 1
        case "positions":
            return 2 if torch.arange(ids.shape[1]).max() >= USUAL_LENGTH_MAX else 1
    return 1


def weights_of(kind, model, batch):
    """Return the factor on each sample's loss."""
    tasks, weights = batch["task"], 1
    match kind:
        case "task-name" | "mixed-names":
            weights = {"a": 1, "b": 3}[batch["name"][0]]
        case "task-weight":
            weights = model.task_weights[tasks[0]]
        case "largest-task":
            weights = model.task_weights[tasks.max()]
        case "collated-task":
            weights = model.task_weights[tasks]
        case "task-list":
            weights = 1 + 2 * max(tasks.tolist())
        case "any-flag":
            weights = 3 if batch["flag"].any() else 1
        case "extra-field":
            weights = batch.get("boost", 1)
    return weights


def loss_of(case, model, batch):
    kind, ids, labels, flags = case.kind, batch["ids"], batch["label"], batch["flag"]
    if kind == "last-window":
        ids = ids[:, -USUAL_LENGTH_MAX:]
    mask = (ids > 0)[..., None]
    hidden = (model.embedding(ids) * scale_of(kind, ids)).tanh()
    pooled = hidden.mean(1) if kind == "leak" else (hidden * mask).sum(1) / mask.sum(1).clamp(min=1)
    head = model.heads[int(batch["task"][0]) if kind in {"first-task", "mixed-tasks"} else 0]
    if case.parts:
        losses_of = lambda rows: cross_entropy(head(rows), labels, reduction="none")  # noqa: E731
        return composed_loss.composed(case.parts, pooled, 1.0 + 2 * flags, losses_of)
    if kind == "logged":
        tokens = mask.sum().item()
        print(f"{tokens} tokens, first {ids[0, 0].item()}, fraction {mask.sum().float() / 9}")
    if kind == "checked" and (ids.max() >= 20 or ids.shape[1] > 512):
        raise ValueError("the batch does not fit the model")
    if kind == "tokens":
        targets = (ids % 3).masked_fill(ids == 0, -100)
        return cross_entropy(head(hidden).mT, targets, reduction="sum"), int(mask.sum())
    if kind == "unlabeled":
        return cross_entropy(head(pooled), labels)
    if "answer" in batch:
        logits = head(pooled)[..., None].expand(-1, -1, batch["answer"].shape[1])
        if kind == "answers":
            return cross_entropy(logits, batch["answer"])
        return cross_entropy(logits, batch["answer"], reduction="none").sum(1).mean()
    losses = cross_entropy(head(pooled), labels, reduction="none")
    loss = (losses * weights_of(kind, model, batch)).mean()
    if kind == "masked-mean":
        loss = loss + (losses * flags).sum() / flags.sum().clamp(min=1)
    if kind == "read-count":
        count = flags.sum().item()
        loss = loss + (losses * flags).sum() / max(count, 1)
    return loss


def build(case):
    torch.manual_seed(case.seed)
    samples = draw_samples(case)
    loader = torch.utils.data.DataLoader(samples, case.batch, collate_fn=lambda r: collate(case, r))
    return Model(), loader


if __name__ == "__main__":
    import greedw

    CASE = draw_case(int(sys.argv[2]))
    trained, batches = build(CASE)
    optimizer = torch.optim.SGD(trained.parameters(), LEARNING_RATE)
    for _ in greedw.train(
        trained,
        batches,
        optimizer,
        lambda model, batch: loss_of(CASE, model, batch),
        epochs=1,
        accumulate=CASE.accumulate,
    ):
        pass
