"""The installed modules that the members need for a script, given the files that are sent."""

import importlib.util
import os
import sys
from collections.abc import Iterable

from greedw_p2p.compute.shipping.bundle import Bundle
from greedw_p2p.compute.shipping.file_access import is_library_path
from greedw_p2p.compute.shipping.package_listing import third_party_imports
from greedw_p2p.compute.shipping.script_files import ScriptSelection


def script_imports(files: ScriptSelection, entry: Iterable[str]) -> set[str]:
    """Return the installed top-level modules that a script needs, in the process that runs it.

    ``entry`` names those of an installed command. A package of the user may import many optional
    modules inside functions, so of its imports only the loaded ones count.
    """
    main, source = files.imported.main, files.imported.files
    beside = {n: source[n] for n in source if os.path.dirname(n) == os.path.dirname(main)}
    others = {name: source[name] for name in source.keys() - beside.keys()}
    modules = third_party_imports(Bundle(main, beside)) | set(entry)
    modules |= third_party_imports(Bundle(main, others)) & sys.modules.keys()
    modules -= {"__main__", *files.modules}
    return {module for module in modules if not _is_in_project(module, files)}


def _is_in_project(module: str, files: ScriptSelection) -> bool:
    """Return whether a module that has not loaded any file yet comes from a project."""
    if getattr(sys.modules.get(module), "__file__", None):
        return False
    try:
        spec = importlib.util.find_spec(module)
    except ValueError:  # the script has created the module
        return True
    paths = (spec.submodule_search_locations or [spec.origin or ""]) if spec else []
    return any(not is_library_path(path) and files.layout.name_of(path) for path in paths)
