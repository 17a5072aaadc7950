"""Keeps a script on a member from changing repositories of the Hugging Face Hub.

A member would upload the weights of a training that it has skipped.
"""

import sys
from types import SimpleNamespace
from typing import Any, Final

from greedw_p2p.adapters.session import ScriptSession

_CHANGES: Final = (
    "create_branch", "create_commit", "create_tag", "delete_branch", "delete_file",
    "delete_folder", "delete_repo", "delete_tag", "preupload_lfs_files", "upload_file",
    "upload_folder", "upload_large_folder",
)  # fmt: skip


class _Commit(str):
    """The result of an upload that has not happened."""

    __slots__ = ()
    commit_url = oid = pr_url = ""


def install_hub(session: ScriptSession, module: Any) -> None:  # noqa: ANN401
    """On a member, replace the calls of ``huggingface_hub`` that change a repository."""
    if session.is_member:
        for name, function in (dict.fromkeys(_CHANGES, _skip) | {"create_repo": _name}).items():
            setattr(module.HfApi, name, staticmethod(function))
            _replace_everywhere(name, getattr(module, name, None), function)


def install_transformers(session: ScriptSession, module: Any) -> None:  # noqa: ANN401
    """On a member, skip ``push_to_hub``, which also reads the repository."""
    kinds = [module.PushToHubMixin] if session.is_member else []
    for kind in kinds:  # some subclasses have a copy of the method
        kind.push_to_hub = _skip
        kinds += kind.__subclasses__()


def _replace_everywhere(name: str, own: object, function: object) -> None:
    """Replace a function, also in the libraries that a worker has imported before the script."""
    for module in tuple(sys.modules.values()):
        if own is not None and getattr(module, "__dict__", {}).get(name) is own:
            setattr(module, name, function)


def _skip(*_: object, **__: object) -> object:
    return _Commit()


def _name(repo_id: str, **_: object) -> object:
    return SimpleNamespace(repo_id=repo_id)
