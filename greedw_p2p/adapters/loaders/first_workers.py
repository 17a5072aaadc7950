"""The numbers and strings with which a loader's first workers have started.

Lightning starts them before ``on_train_start``, so they lack the changes of the first hooks.
greedw's record of the inputs is made after those hooks, and cannot show that.
"""

import sys
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from itertools import islice
from typing import Any, Final

from greedw_p2p.adapters.objects.contents import is_a
from greedw_p2p.adapters.script_code.own_code import is_own_module
from greedw_p2p.programs.type_guards import attributes_of

_PLAIN: Final[Any] = (int, float, str)
_OBJECTS_MAX: Final = 20_000
_ITEMS_MAX: Final = 256
"""The search of the inputs treats a longer container as data too."""

_Table = tuple[object, dict[str, object]]


@dataclass(slots=True)  # the search for generators does not enter slots
class FirstWorkerValues:
    """The plain attributes of a loader's objects, and the script's plain global variables."""

    _tables: dict[int, _Table] = field(default_factory=dict[int, _Table])

    def record(self, dataset: object, collate: object) -> None:
        """Record the values, unless earlier workers have started."""
        if self._tables:
            return
        for name in filter(is_own_module, list(sys.modules)):
            self._add(sys.modules[name])
        owners: list[Any] = [dataset, collate]
        for owner in islice(owners, _OBJECTS_MAX):
            if is_a(owner, (list, tuple)):
                # The methods of a subclass may read samples.
                kind: Any = list if is_a(owner, list) else tuple
                items: list[Any] = [*islice(kind.__iter__(owner), _ITEMS_MAX + 1)]
                is_searched = 0 < len(items) <= _ITEMS_MAX and not is_a(items[-1], _PLAIN)
                owners += items if is_searched else ()
            elif not (is_a(owner, (dict, *_PLAIN)) or id(owner) in self._tables):
                self._add(owner)
                owners += attributes_of(owner).values()

    def changed_keys(self, owner: object, later: Mapping[Any, Any]) -> Iterator[str]:
        """Yield the attributes of an object that have other plain values in ``later``."""
        if id(owner) in self._tables:
            for key, value in self._tables[id(owner)][1].items():
                if is_a(later.get(key), _PLAIN) and later[key] is not value and later[key] != value:
                    yield key

    def value_of(self, owner: object, key: str) -> object:
        """Return the recorded value of one of the ``changed_keys``."""
        return self._tables[id(owner)][1][key]

    def _add(self, owner: object) -> None:
        plain = {key: one for key, one in attributes_of(owner).items() if is_a(one, _PLAIN)}
        self._tables[id(owner)] = owner, plain
