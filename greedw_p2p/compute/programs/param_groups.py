"""Parsing of a program's ``param_groups(model)``, in the format of PyTorch's optimizers."""

from collections.abc import Callable, Hashable, Iterable
from typing import Any, Final

from greedw_p2p.compute.program_errors import ProgramError
from greedw_p2p.compute.programs.flat_layout import GroupSettings
from greedw_p2p.compute.programs.program import Program
from greedw_p2p.compute.programs.type_guards import is_mapping, is_pair

_SUPPORTED_KEYS: Final = ("params", "lr", "weight_decay")


def group_settings(
    program: Program, model: object, key_of: Callable[[Any], Hashable]
) -> dict[Hashable, GroupSettings] | None:
    """Return the settings of each parameter in a program's groups, or None if it has none.

    ``key_of`` maps a parameter to its key in the result.

    Raises:
        ProgramError: ``param_groups()`` failed or returned an unsupported setting.
    """
    if program.param_groups is None:
        return None
    source = f"param_groups() in {program.name}"
    settings_by_key: dict[Hashable, GroupSettings] = {}
    with program.wrap_errors("param_groups()", "return a list of dicts, as torch.optim takes them"):
        groups = list(program.param_groups(model))
        for group in groups:
            if not is_mapping(group) or "params" not in group:
                raise ProgramError(
                    f"{source} returned a group that is not a dict with params",
                    hint='return [{"params": ..., "weight_decay": 0}, {"params": ...}]',
                )
            if unknown := [str(name) for name in group if name not in _SUPPORTED_KEYS]:
                raise ProgramError(
                    f"{source} sets {unknown[0]}, which cannot be set per group",
                    hint="a group may have lr and weight_decay; the rest are options of the job",
                )
            params = group["params"]
            members: Iterable[Any] = params if _is_collection(params) else [params]
            settings = GroupSettings(
                *(_parse_rate(group.get(name), source) for name in _SUPPORTED_KEYS[1:])
            )
            for member in members:
                # PyTorch also takes pairs of name and parameter.
                parameter = member[1] if is_pair(member) else member
                settings_by_key[key_of(parameter)] = settings
    return settings_by_key


def check_listed(program: Program, name: str, *, is_listed: bool) -> None:
    """Reject a trainable parameter that is in no group, as PyTorch would not update it.

    Raises:
        ProgramError: ``is_listed`` is false.
    """
    if not is_listed:
        raise ProgramError(
            f"param_groups() in {program.name} leaves out {name}, which is trainable in model()",
            hint="list it, or freeze it in model(): requires_grad_(False)",
        )


def _is_collection(params: object) -> bool:
    """Return whether ``params`` is a collection, not one (iterable) tensor or name."""
    is_one = isinstance(params, str) or hasattr(params, "shape")
    return hasattr(params, "__iter__") and not is_one


def _parse_rate(value: Any, source: str) -> float | None:  # noqa: ANN401 - user input
    if value is None:
        return None
    number = float(
        f"{value:.9g}"
    )  # a rate computed with ** may differ in its last bits between machines
    if not 0 <= number < 1e6:
        raise ProgramError(f"{source} has {value}, which is not a valid rate")
    return number
