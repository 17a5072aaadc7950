"""The analysis of whether a script may skip a batch or drop a sample."""

import runpy

import pytest

torch = pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]'")

HELPERS = """
import torch
def checked(loss):
    if loss.isfinite():
        return loss
def log(loss):
    pass
@torch.enable_grad()
def step(loss):
    """


@pytest.mark.parametrize(
    ("body", "may_skip"),
    [
        ("log(loss); state = None; return loss", False),
        ("with torch.no_grad(): return torch.nn.Identity()(loss)", False),
        ("if loss: return loss\nelse: raise ValueError", False),
        ("def hook(): return\nreturn {'loss': loss, 'extra': None}", False),
        ("return None", True),
        ("return loss if loss.isfinite() else None", True),
        ("if loss > 9: return\nreturn {'loss': loss}", True),
        ("if loss > 9: loss = None\nreturn loss", True),
        ("try: return loss\nexcept RuntimeError: log(loss)", True),
        ("result = checked(loss); return result", True),
    ],
)
def test_step_may_skip_only_if_a_path_returns_none(tmp_path, body, may_skip):
    from greedw_p2p.scripts.values.none_returns import may_return_none  # noqa: PLC0415

    (path := tmp_path / "step.py").write_text(HELPERS + body.replace("\n", "\n    "))
    step = runpy.run_path(str(path))["step"]

    assert may_return_none(lambda: step(torch.ones(()))) == may_skip


@pytest.mark.parametrize(
    ("collate", "obstacle"),
    [
        (None, ""),
        (list, ""),
        (lambda samples: list(filter(None, samples)), "collate_fn drops samples that are None"),
    ],
)
def test_batches_stay_whole_if_their_damaged_samples_are_dropped(collate, obstacle):
    from greedw_p2p.scripts.recipes.recipe import Recipe  # noqa: PLC0415

    model, loader = torch.nn.Linear(1, 1), torch.utils.data.DataLoader([1.0], collate_fn=collate)
    optimizer = torch.optim.SGD(model.parameters())
    recipe = Recipe(model, loader, None, optimizer, [], None, None, None)

    assert recipe.splitting_obstacle() == obstacle
