"""PyTorch equivalents of the built-in models, used only by ``greedw bench kernels``.

PyTorch is not a dependency of greedw, so each function imports it.
"""

# Some of PyTorch's functions have no annotations.
# pyright: reportUnknownMemberType=false

from collections.abc import Callable, Sequence
from itertools import cycle
from typing import Any, Final

import numpy as np
from numpy.typing import NDArray

from greedw_p2p.description.kinds import MNIST_2NN, MNIST_CNN

_SIDE: Final = 28

Batch = tuple[NDArray[np.float32], NDArray[np.uint8]]
"""Images and their labels."""


def torch_version() -> str | None:
    """Return the installed PyTorch version, or None if PyTorch is not installed."""
    try:
        import torch  # noqa: PLC0415
    except ImportError:
        return None
    return str(torch.__version__)


def with_threads(threads: int, step: Callable[[], None]) -> Callable[[], None]:
    """Wrap a PyTorch step so that it uses ``threads`` threads, whatever the previous step used."""
    import torch  # noqa: PLC0415

    def wrapped_step() -> None:
        if torch.get_num_threads() != threads:
            torch.set_num_threads(threads)
        step()

    return wrapped_step


def torch_step(
    kind: str,
    batches: Sequence[Batch],
    *,
    learning_rate: float,
    momentum: float,
    threads: int = 1,
) -> Callable[[], None]:
    """Return a training step that cycles through the batches, in PyTorch's fastest form.

    It uses ``channels_last`` for convolutions, and fused SGD.
    """
    import torch  # noqa: PLC0415

    torch.manual_seed(1)
    model = torch_model(kind)
    # Copy the images, because PyTorch requires writable memory.
    inputs = [torch.from_numpy(images.copy()) for images, _ in batches]
    labels = [torch.from_numpy(digits.astype(np.int64)) for _, digits in batches]
    if kind == MNIST_CNN:
        memory_format = torch.channels_last
        model = model.to(memory_format=memory_format)
        inputs = [
            batch.reshape(-1, 1, _SIDE, _SIDE).to(memory_format=memory_format) for batch in inputs
        ]
    batch_iterator = cycle(zip(inputs, labels, strict=True))
    optimizer = torch.optim.SGD(model.parameters(), lr=learning_rate, momentum=momentum, fused=True)

    def step() -> None:
        batch, targets = next(batch_iterator)
        optimizer.zero_grad(set_to_none=True)
        torch.nn.functional.cross_entropy(model(batch), targets).backward()
        optimizer.step()

    return with_threads(threads, step)


def torch_model(kind: str) -> Any:  # noqa: ANN401
    """Return the model as a ``torch.nn.Module`` with PyTorch's default initialization."""
    from torch import nn  # noqa: PLC0415

    if kind == MNIST_2NN:
        return nn.Sequential(
            nn.Linear(_SIDE * _SIDE, 200), nn.ReLU(), nn.Linear(200, 200), nn.ReLU(),
            nn.Linear(200, 10),
        )  # fmt: skip
    assert kind == MNIST_CNN
    return nn.Sequential(
        nn.Conv2d(1, 32, 5, padding="same"), nn.ReLU(), nn.MaxPool2d(2),
        nn.Conv2d(32, 64, 5, padding="same"), nn.ReLU(), nn.MaxPool2d(2),
        nn.Flatten(), nn.Linear(7 * 7 * 64, 512), nn.ReLU(), nn.Linear(512, 10),
    )  # fmt: skip
