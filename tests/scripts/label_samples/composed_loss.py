"""The parts of the losses that ``drawn_loss.py`` composes.

A loss has one part of each stage. The ``COUPLING`` parts make a sample's gradient depend on the
others, but most of them only for a rare sample, whose weight is not 1.
"""

import torch


def seeded(rows):
    """Return a generator that draws the same for a batch under python and in a job."""
    return torch.Generator().manual_seed(len(rows) + 1)


def partners(rows):
    return torch.randperm(len(rows), generator=seeded(rows))


def gated(rows, weights, others):
    return rows + (weights - 1)[:, None] * others


INDEPENDENT = {
    "rows": {
        "plain": lambda x, _: x,
        "own row": lambda x, _: x * x[torch.arange(len(x))].tanh(),
        "reordered features": lambda x, w: gated(x, w, x.flip(1)),
        "two views": lambda x, _: sum(torch.cat([x, -2 * x]).tanh().chunk(2)),
        "normalized": lambda x, _: x / (1 + x.norm(dim=1, keepdim=True)),
    },
    "terms": {
        "plain": lambda each, _: each,
        "weighted": lambda each, w: each * w,
        "limited": lambda each, w: (each * w).clamp(max=3),
        "focal": lambda each, _: each * (1 - (-each).exp()) ** 2,
    },
    "reduction": {
        "mean": lambda each, _: each.mean(),
        "sum": lambda each, _: each.sum() / len(each),
        "product": lambda each, w: each @ w / len(each),
        "loop": lambda each, _: sum(each) / len(each),
        "selected": lambda each, w: each[w == 1].sum() / len(each) + each.mean(),
    },
    "result": {
        "plain": lambda loss, *_: loss,
        "scaled": lambda loss, *_: 0.5 * loss + 1,
        "second term": lambda loss, each, w: loss + 0.1 * (each.square() * w).mean(),
    },
}
COUPLING = {
    "rows": {
        "mixup": lambda x, _: 0.6 * x + 0.4 * x[partners(x)],
        "drawn negatives": lambda x, w: gated(
            x, w, x[torch.randint(len(x), (len(x),), generator=seeded(x))]
        ),
        "neighbor": lambda x, w: gated(x, w, x.roll(1, 0)),
        "centered": lambda x, w: gated(x, w, -x.mean(0)),
        "redirected": lambda x, w: x[(torch.arange(len(x)) + (w > 1)) % len(x)],
    },
    "terms": {
        "others' weights": lambda each, w: each * w[partners(w)],
        "sorted weights": lambda each, w: each * w.sort().values,
        "relative weights": lambda each, w: each * w / w.max(),
        "broadcast": lambda each, w: (each[:, None] * w).mean(1),
    },
    "reduction": {
        "weighted mean": lambda each, w: (each * w).sum() / w.sum(),
        "softmax": lambda each, w: (each * w.softmax(0)).sum(),
        "running product": lambda each, w: (each * w.cumprod(0)).mean(),
    },
    "result": {
        "mean times weights": lambda loss, _, w: (loss * w).mean(),
        "product of means": lambda loss, _, w: loss * w.mean(),
        "power": lambda loss, _, w: loss ** w.mean(),
        "last weight": lambda loss, _, w: loss * w[-1],
    },
}
COUPLINGS = [(stage, name) for stage, parts in COUPLING.items() for name in parts]


def draw_parts(draw, number):
    """Return a part for each stage. Odd numbers cover all couplings, and some have a second."""
    parts = {stage: draw.choice(sorted(some)) for stage, some in INDEPENDENT.items()}
    if number % 2:
        others = draw.sample(COUPLINGS, number // 2 >= len(COUPLINGS) and draw.random() < 0.3)
        parts |= [*others, COUPLINGS[number // 2 % len(COUPLINGS)]]
    return parts


def is_independent(parts):
    return all(name in INDEPENDENT[stage] for stage, name in parts.items())


def composed(parts, rows, weights, losses_of):
    functions = {
        stage: (INDEPENDENT[stage] | COUPLING[stage])[name] for stage, name in parts.items()
    }
    each = functions["terms"](losses_of(functions["rows"](rows, weights)), weights)
    return functions["result"](functions["reduction"](each, weights), each, weights)
