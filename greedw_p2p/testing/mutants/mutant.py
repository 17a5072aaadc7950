"""The ``Mutant`` type, and helpers that apply and revert monkey patches."""

from collections.abc import Callable, Generator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from dataclasses import dataclass
from typing import Final

SEEDS_BUDGET: Final = 300
"""Maximum number of runs in which a mutant must be killed."""

Patch = Callable[[], AbstractContextManager[None]]


@dataclass(frozen=True, slots=True)
class Mutant:
    """One deliberate bug.

    ``description`` describes the wrong behavior. ``apply`` returns a context manager in which the
    bug is active. Runs cycle through ``profiles``, whose faults can expose the bug.
    """

    name: str
    description: str
    apply: Patch
    profiles: tuple[str, ...] = ("mixed", "power", "leave")


def patch_attribute(owner: object, name: str, replacement: object) -> Patch:
    """Return a patch that replaces an attribute of a class or module with ``replacement``."""

    @contextmanager
    def patch() -> Generator[None]:
        original = vars(owner)[name]
        setattr(owner, name, replacement)
        try:
            yield
        finally:
            setattr(owner, name, original)

    return patch


def combine_patches(*patches: Patch) -> Patch:
    """Return a patch that applies several patches, for a bug that spans several places."""

    @contextmanager
    def patch() -> Generator[None]:
        with ExitStack() as stack:
            for each in patches:
                stack.enter_context(each())
            yield

    return patch
