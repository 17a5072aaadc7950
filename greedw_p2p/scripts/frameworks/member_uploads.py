"""Keeps a script on a member from changing repositories of the Hugging Face Hub.

A member would upload the weights of a training that it has skipped.
"""

from contextlib import suppress
from types import SimpleNamespace
from typing import Any, Final

from greedw_p2p.compute import patches
from greedw_p2p.scripts.session import ScriptSession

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
    if not session.is_silent:
        return
    functions: list[patches.AttributePatch] = []
    for name, function in (dict.fromkeys(_CHANGES, _skip) | {"create_repo": _name}).items():
        with suppress(patches.MissingAttributeError):  # the script cannot call it either
            patches.replace(module.HfApi, name, staticmethod(function))
            functions.append(patches.replace(module, name, function))
    patches.rebind_imports(*functions)  # a worker imports libraries before the script


def install_transformers(session: ScriptSession, module: Any) -> None:  # noqa: ANN401
    """On a member, skip ``push_to_hub``, which also reads the repository."""
    kinds = [module.PushToHubMixin] if session.is_silent else []
    for kind in kinds:  # some subclasses have a copy of the method
        patches.replace(kind, "push_to_hub", _skip)
        kinds += kind.__subclasses__()


def _skip(*_: object, **__: object) -> object:
    return _Commit()


def _name(repo_id: str, **_: object) -> object:
    return SimpleNamespace(repo_id=repo_id)
