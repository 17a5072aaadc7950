"""The script's own variables, and the writes to them that the first observed step has not made.

A step may write a variable only from some epoch on, or for some samples. On a member, that write
would never reach the user's process. The member therefore fails the job at that step, and the
script computes it itself. After greedw's own calls of the loss, such writes are undone.
"""

from collections.abc import Generator, Iterable, Mapping, Sequence
from contextlib import contextmanager
from typing import Final

import numpy as np

from greedw_p2p.compute.pytorch.tensors import Tensor, torch
from greedw_p2p.scripts.inputs.input_records import Input, InputChange, assign
from greedw_p2p.scripts.inputs.input_rules import is_own_input, may_be_memory_bank
from greedw_p2p.scripts.inputs.input_search import InputSearch
from greedw_p2p.scripts.inputs.step_inputs import StepInputs, data_change, frequent_data
from greedw_p2p.scripts.objects.contents import MISSING, is_a, parts_of, version_of


class OwnVariables:
    """Compares the variables after a call of the loss with those before it."""

    def __init__(
        self,
        search: InputSearch,
        state: Sequence[Tensor],
        controls: Mapping[str, object],
    ) -> None:
        """``state`` has the tensors that a job replicates.

        Of the ``controls``, which belong to a framework, only their own attributes are compared.
        """
        inputs = self._inputs = StepInputs(search, with_data=False)
        inputs.omit(state)
        own = list(filter(is_own_input, inputs.inputs))
        self._versions: Final = {one: 0 for one in own if is_a(one.value, torch.Tensor)}
        self._lengths: Final = {one: 0 for one in inputs.data() if may_be_memory_bank(one)}
        arrays = frequent_data([one for one in own if is_a(one.value, np.ndarray)])
        inputs.inputs = [one for one in own if one.parts is not None or one in arrays]
        for one in inputs.inputs:
            one.empty_tables = None  # a library may add hooks
        inputs.renew(inputs.data())
        for name, value in controls.items():
            inputs.inputs.append(Input((name,), value, is_direct=True, parts=parts_of(value)))
        self._ignored: Final = set[object]()

    @property
    def tensors(self) -> list[Tensor]:
        """The watched tensors."""
        return [one.value for one in self._versions]

    def ignore(self, changes: Iterable[InputChange]) -> None:
        """Stop reporting the writes to some variables."""
        self._ignored.update(change.identity for change in changes)

    @contextmanager
    def watching(self, writes: list[InputChange], *, undoes: bool = True) -> Generator[None]:
        """Return a context whose writes are added to a list. Those to data are never undone."""
        for change in self._inputs.changes(is_thorough=False):
            self._inputs.accept(change)
        self._versions.update({one: version_of(one.value) for one in self._versions})
        self._lengths.update({one: len(one.value) for one in self._lengths})
        try:
            yield
        finally:
            for change in self._inputs.changes(is_thorough=False):
                if change.identity not in self._ignored:
                    writes.append(change)
                    if undoes and (
                        change.input.parts is not None or change.input.content is not None
                    ):
                        assign(change.input.value, change.key, change.old_value())
            written = (one for one, old in self._versions.items() if version_of(one.value) != old)
            writes += (InputChange(one, MISSING, one.is_direct) for one in written)
            resized = (one for one, old in self._lengths.items() if len(one.value) != old)
            writes += (
                one for one in map(data_change, resized) if one.identity not in self._ignored
            )
