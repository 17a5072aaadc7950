"""The states of the script's own random number generators, for a restart.

The set-up creates them again, so a restart would otherwise repeat the first steps' noise and masks.
"""

import sys
from collections.abc import Iterable, Mapping
from contextlib import suppress
from typing import Any, Final

from greedw_p2p.scripts.inputs.input_records import Path, name_of, resolve
from greedw_p2p.scripts.inputs.input_search import InputSearch
from greedw_p2p.scripts.loaders.plain_values import decode, encode, is_generator
from greedw_p2p.scripts.objects.contents import parts_of, set_part
from greedw_p2p.scripts.restart.late_imports import import_again
from greedw_p2p.scripts.restart.pickled_values import restart_error
from greedw_p2p.scripts.script_code.own_code import own_modules

GENERATORS: Final = "script-generators"
"""The part of a restart checkpoint."""

_KEY_TYPES: Final = frozenset({str, int, tuple})


def own_generator_states(search: InputSearch) -> list[tuple[Path, bytes]]:
    """Return the generators that a step can reach or a global variable has, with their paths."""
    holders: list[tuple[Path, Mapping[Any, Any]]]
    holders = [((name,), parts_of(sys.modules[name])) for name in own_modules()]
    holders += ((one.path, one.parts or {}) for one in search.inputs())
    holders.append((("__main__",), parts_of(sys.modules["__main__"])))
    generators = {
        id(part): ((*path, key), part)
        for path, parts in holders
        for key, part in parts.items()
        if is_generator(part) and _KEY_TYPES.issuperset(map(type, (*path, key)))
    }
    return [(path, encode(generator)) for path, generator in generators.values()]


def create_generators(search: InputSearch, states: Iterable[tuple[Path, bytes]]) -> None:
    """Create the generators that the first batch would create, because the checks precede it."""
    roots = search.roots()
    for path, state in states:
        with suppress(LookupError, ValueError, RuntimeError):  # ``restore_generators`` reports it
            holder = resolve(roots, path[:-1])
            if parts_of(holder).get(path[-1]) is None:
                set_part(holder, path[-1], decode(state))


def restore_generators(search: InputSearch, states: Iterable[tuple[Path, bytes]]) -> None:
    """Load the result of ``own_generator_states``; raises CheckpointError."""
    roots = search.roots()
    for path, state in states:
        if path[0] not in roots and path[0] not in sys.modules:
            import_again(path[0])
        try:
            holder = resolve(roots, path[:-1])
            current = parts_of(holder).get(path[-1])
            if (generator := decode(state, current)) is not current:
                set_part(holder, path[-1], generator)
        except (LookupError, ValueError, RuntimeError) as error:  # its holder or kind has changed
            raise restart_error(name_of(path)) from error
