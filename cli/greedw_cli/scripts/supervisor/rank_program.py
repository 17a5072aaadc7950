"""Packs the command of ``greedw run --ranks``, before any rank has started."""

import os
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path

from greedw_cli.console import print_stderr
from greedw_cli.jobs.program_start import PackedProgram, bundle_small_files
from greedw_cli.scripts.command_variables import command_launch, withheld_credentials
from greedw_cli.scripts.rank_files.homes import hidden_entry
from greedw_cli.scripts.rank_files.paths import SharedPaths, version_of
from greedw_cli.scripts.rank_start.environment import rank_environment
from greedw_cli.scripts.rank_start.launch_commands import accelerate_defaults_path
from greedw_cli.scripts.rank_start.launch_search import find_launches
from greedw_cli.scripts.rank_start.orders import LAUNCHER_MARK
from greedw_cli.scripts.rank_start.start_records import HookSettings, RankCommand
from greedw_cli.scripts.user_command import UserCommand
from greedw_daemon.ranks.protocol import RankSettings
from greedw_daemon.runs.record import RunRecord
from greedw_p2p.compute.program_errors import ProgramError, format_name, format_names, shell_word
from greedw_p2p.compute.shipping.bundle import is_valid_name
from greedw_p2p.compute.shipping.command_data import named_paths, select_data
from greedw_p2p.compute.shipping.command_imports import (
    CommandImports,
    optional_modules,
    own_search_path,
)
from greedw_p2p.compute.shipping.declared_requirements import read_declaration
from greedw_p2p.compute.shipping.file_access import FileAccesses
from greedw_p2p.compute.shipping.file_layout import (
    INSTALLED_PREFIX,
    METADATA_DIRECTORY,
    FileLayout,
    decoded,
    encoded,
    is_below,
    is_within,
    replace_prefix,
)
from greedw_p2p.compute.shipping.imports import read_source
from greedw_p2p.compute.shipping.package_listing import list_packages, third_party_imports
from greedw_p2p.compute.shipping.packages import PackageList
from greedw_p2p.compute.shipping.script_files import ScriptSelection, ScriptUse, select_script_files
from greedw_p2p.data.input_files import read_regular
from greedw_p2p.limits import SETTINGS_BYTES_MAX
from greedw_p2p.record import pack, unpack


def pack_command(record: RunRecord) -> PackedProgram:
    """Select the files and packages of a command, in its directory and with its interpreter.

    Raises:
        GreedwError: a file or a variable cannot be sent.
    """
    command, working = UserCommand.of(record), Path.cwd()
    words = command.python_arguments or command.words
    search_path = own_search_path()
    code = CommandImports(words, search_path)
    main = next((one for one in code.scripts if one.suffix == ".py"), None)
    extra = [Path(os.path.abspath(os.fsdecode(path))) for path in record.extra]
    outside = list(filter(_is_outside_data, extra))
    given = [path for path in extra if path not in outside]
    found = [(name, file) for file, name in code.files.items()]
    files = select_script_files(
        ScriptUse(
            main, working, search_path, (), FileAccesses(), code.modules, given, found_files=found
        )
    )
    root = Path(files.layout.path_of(os.curdir))
    texts = [read_source(one) for one in code.scripts if one.suffix != ".py"]
    texts += (text for n, text in files.bundle.files.items() if n.endswith((".yaml", ".yml")))
    launch = command_launch(files.imported, texts, root, words, map(os.fsdecode, record.variables))
    values = (os.fsdecode(v) for n, v in launch.variables.items() if n not in launch.credentials)
    named = named_paths([*code.words, *values, *map(str, outside)])
    layout, sizes = _with_data(files, named, extra)
    bundle, data = bundle_small_files(files.bundle, replace(files.data, sizes=sizes), layout)
    sent = _paths_of(layout, [*bundle.files, *data.sizes])
    if code.scripts and str(first := code.scripts[0]) not in sent and first != main:
        raise ProgramError(
            f"{format_name(str(first))} is hidden or may hold a credential, so it is not sent",
            hint="pass credentials with --env, or send it with "
            f"--with {shell_word(os.path.relpath(first))}",
        )
    has_launcher = LAUNCHER_MARK.encode() in record.variables
    script = RankCommand(
        is_python=bool(command.python_arguments),
        search_path=tuple(map(os.fsencode, search_path)),
        console_scripts={os.fsencode(name): text for name, text in code.console_scripts.items()},
        shell_scripts=tuple(os.fsencode(one) for one in code.scripts if one.suffix != ".py"),
        home=os.fsencode(os.path.expanduser("~")),
        versions=b"".join(version_of(path, os.stat(path)) for path in sent),
        accelerate_defaults=_accelerate_defaults(),
        launches=None if has_launcher else find_launches(code, print_stderr),
    )
    packages = _packages(files, code, main or working / "__main__.py")
    return PackedProgram(bundle, launch, data, packages, layout, script=pack(script))


def credentials_note(program: PackedProgram) -> str:
    """Return a note on this shell's credentials that the command reads, if there are any."""
    if not (names := withheld_credentials(program.launch)):
        return ""
    return (
        f"only rank 0 gets {format_names(names)} from this shell. To pass a credential to all "
        f"ranks: --env {names[0]}"
    )


def rank_0_environment(
    program: PackedProgram, settings: RankSettings, environment: Mapping[str, str], scratch: Path
) -> dict[str, str]:
    """Return the variables of rank 0."""
    command = unpack(program.script, RankCommand)
    launches = command.launches if settings.world_size > 1 else None
    hook = HookSettings(settings, (os.getcwdb(),), launches=launches, working=os.getcwdb())
    names = map(os.fsdecode, command.console_scripts)
    return rank_environment(settings, environment, scratch, hook, names)


def _accelerate_defaults() -> bytes:
    try:
        return read_regular(accelerate_defaults_path(), SETTINGS_BYTES_MAX)
    except OSError:
        return b""


def _is_outside_data(path: Path) -> bool:
    """Return whether a path of ``--with`` is shared like a data path in the command."""
    is_expected = path.exists() or bool(hidden_entry(str(path)))  # the run may build a cache
    is_outside = is_expected and not path.is_relative_to(Path.cwd())
    return is_outside and str(path) in named_paths([str(path)])


def _with_data(
    files: ScriptSelection, named: Sequence[str], extra: Sequence[Path]
) -> tuple[FileLayout, dict[str, int]]:
    """Return the layout for ranks, and the sizes of all files outside the bundle."""
    working, directories = os.getcwd(), decoded(files.layout.directories)
    projects = [os.path.expanduser(path) for path in decoded(files.layout.spellings)]
    paths = SharedPaths(working, [*projects, working])
    named = [path for path in named if paths.may_share(path) and "/." not in paths.inner(path)]
    searched = {one for one in projects if is_within(working, one)}
    searched |= {working} if searched else set()
    sizes = dict(files.data.sizes)
    # A file that --with names is sent even if it may hold a credential.
    given = {
        str(one): one.stat().st_size for one in extra if one.is_file() and _is_outside_data(one)
    }
    texts = files.bundle.files.values()
    selected = select_data(named, sorted(searched), texts, set(map(str, extra))) | given
    for path, size in selected.items():
        if replace_prefix(path, directories) is None:
            top = next(one for one in (*named, *given) if is_within(path, one))
            directories[os.path.dirname(top)] = f".data-{len(directories)}"
        name = replace_prefix(path, decoded(files.layout.directories))
        name = name or replace_prefix(path, directories) or ""
        if name not in files.bundle.files and is_valid_name(name):
            sizes[name] = size
    shared = {*projects, *named, *map(str, extra)}
    source = _paths_of(files.layout, files.bundle.files)
    shared.update([path for path in source if not is_below(path, shared)])
    # Without spellings, members extract the files unchanged.
    layout = FileLayout(
        encoded(directories),
        modules=files.layout.modules,
        import_path=files.layout.import_path,
        shared=tuple(map(os.fsencode, sorted(shared))),
        working=os.fsencode(working),
        given=tuple(map(os.fsencode, extra)),
    )
    return layout, sizes


def _paths_of(layout: FileLayout, names: Iterable[str]) -> list[str]:
    own = (name for name in names if not name.startswith((METADATA_DIRECTORY, INSTALLED_PREFIX)))
    return sorted(map(layout.path_of, own))


def _packages(files: ScriptSelection, code: CommandImports, main: Path) -> PackageList:
    """List the packages. A configuration can name any module, so all their imports count."""
    possible = code.modules | third_party_imports(files.bundle) | optional_modules(code.modules)
    return list_packages(
        files.imported,
        read_declaration(main).requirements,
        possible - files.modules,
        code.required - files.modules,
        files.distributions,
    )
