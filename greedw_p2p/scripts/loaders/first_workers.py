"""The numbers and strings with which a loader's first workers have started.

Lightning starts them before ``on_train_start``, so they lack the changes of the first hooks.
greedw's record of the inputs is made after those hooks, and cannot show that.
"""

import sys
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any, Final

from greedw_p2p.scripts.inputs.input_records import COLLATE_ROOT, DATA_ROOT
from greedw_p2p.scripts.inputs.input_search import InputSearch
from greedw_p2p.scripts.objects.contents import is_a, parts_of
from greedw_p2p.scripts.script_code.own_code import is_own_module

_PLAIN: Final[Any] = (int, float, str)
_Table = tuple[object, Mapping[Any, Any]]


@dataclass(slots=True)  # the search for generators does not enter slots
class FirstWorkerValues:
    """The plain parts of a loader's objects, and the script's plain global variables."""

    _tables: dict[int, _Table] = field(default_factory=dict[int, _Table])

    def record(self, dataset: object, collate: object) -> None:
        """Record the values, unless earlier workers have started."""
        if self._tables:
            return
        for name in filter(is_own_module, list(sys.modules)):
            self._add(sys.modules[name])
        # If this search reaches its limit, so does the recipe's, which prevents all jobs.
        for found in InputSearch(lambda: {DATA_ROOT: dataset, COLLATE_ROOT: collate}).inputs():
            if found.parts:
                self._add(found.value)

    def changed_keys(self, owner: object, later: Mapping[Any, Any]) -> Iterator[str]:
        """Yield the attributes or keys of an object that have other plain values in ``later``."""
        if id(owner) in self._tables:
            for key, value in self._tables[id(owner)][1].items():
                if is_a(later.get(key), _PLAIN) and later[key] is not value and later[key] != value:
                    yield key

    def value_of(self, owner: object, key: str) -> object:
        """Return the recorded value of one of the ``changed_keys``."""
        return self._tables[id(owner)][1][key]

    def _add(self, owner: object) -> None:
        plain = {key: one for key, one in parts_of(owner).items() if is_a(one, _PLAIN)}
        self._tables[id(owner)] = owner, plain
