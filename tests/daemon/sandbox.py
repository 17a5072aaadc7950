"""Run a program as ``systemd/greedwd.service`` would, without systemd. Needs root.

The restrictions that could break a daemon are really applied: a dedicated unprivileged user, a file
system that is read-only except for the unit's directories, no home directories, an empty /tmp, and
the unit's system call filter. Start the script in its own mount namespace::

    unshare --mount --propagation private python sandbox.py UNIT STATE CACHE PROGRAM...
"""

import ctypes
import os
import subprocess
import sys
from pathlib import Path

USER = 61_184
"""The first user id that systemd assigns to a dynamic user."""

HIDDEN = ("/home", "/root", "/run/user", "/tmp", "/var/tmp")  # noqa: S108
FAMILIES = {"AF_UNIX": 1, "AF_INET": 2, "AF_INET6": 10}
NAMESPACES = 0x7E020080
"""Every CLONE_NEW flag."""

_ALLOW, _REFUSE, _NO_SUCH_CALL = 0x7FFF0000, 0x00050001, 0x00050026  # EPERM, ENOSYS
_EQUAL, _MASKED_EQUAL = 4, 7
_NO_NEW_PRIVILEGES = 38


class _Comparison(ctypes.Structure):
    _fields_ = (
        ("argument", ctypes.c_uint),
        ("operator", ctypes.c_int),
        ("first", ctypes.c_uint64),
        ("second", ctypes.c_uint64),
    )


def main() -> None:
    """Sandbox this process, and then execute the program."""
    unit, state, cache, *program = sys.argv[1:]
    settings = [line.partition("=")[::2] for line in Path(unit).read_text().splitlines()]
    code = {sys.prefix, sys.base_prefix, str(Path(__file__).parents[2])}
    for directory in (state, cache):
        os.chown(directory, USER, USER)
    restrict_file_system(visible=code, writable={state, cache})
    os.setgroups([])
    os.setresgid(USER, USER, USER)
    os.setresuid(USER, USER, USER)  # drops all capabilities
    assert ctypes.CDLL(None).prctl(_NO_NEW_PRIVILEGES, 1, 0, 0, 0) == 0
    calls = [value for name, value in settings if name == "SystemCallFilter"]
    families = next(value for name, value in settings if name == "RestrictAddressFamilies")
    filter_calls(calls, [FAMILIES[family] for family in families.split()])
    os.execv(program[0], program)  # noqa: S606 - the purpose of this script


def restrict_file_system(*, visible: set[str], writable: set[str]) -> None:
    """Hide the paths that the unit hides, and make the file system read-only.

    The ``visible`` directories stay readable, and the ``writable`` directories stay writable.
    """
    mount("-t", "tmpfs", "tmpfs", "/media")
    kept = {f"/media/{number}": path for number, path in enumerate(sorted(visible | writable))}
    for stand_in, path in kept.items():
        Path(stand_in).mkdir()
        mount("--rbind", path, stand_in)
    for path in filter(os.path.isdir, HIDDEN):
        mount("-t", "tmpfs", "-o", "mode=1777", "tmpfs", path)
    for stand_in, path in kept.items():
        Path(path).mkdir(parents=True, exist_ok=True)
        mount("--rbind", stand_in, path)
    still_writable = (*writable, *HIDDEN[-2:], "/proc", "/dev")
    for line in Path("/proc/self/mountinfo").read_text().splitlines():
        number, _, _, _, path, options = line.split()[:6]
        if path.startswith(("/dev/", "/proc/")) or path in still_writable:
            continue
        if options.split(",")[0] == "rw" and mount_at(path) == number:
            mount("-o", "remount,bind,ro", path)


def mount_at(path: str) -> str | None:
    """Return the id of the topmost mount at a path, which may hide other mounts."""
    try:
        descriptor = os.open(path, os.O_PATH)
    except OSError:
        return None
    try:
        lines = Path(f"/proc/self/fdinfo/{descriptor}").read_text().splitlines()
    finally:
        os.close(descriptor)
    return dict(line.split() for line in lines)["mnt_id:"]


def mount(*arguments: str) -> None:
    """Call mount(8)."""
    subprocess.run(["mount", *arguments], check=True)


def filter_calls(lines: list[str], families: list[int]) -> None:
    """Apply the SystemCallFilter lines, and deny namespaces and other socket families."""
    allowed = set[str]()
    for line in lines:
        names = expanded(line.removeprefix("~").split())
        allowed = allowed - names if line.startswith("~") else allowed | names
    library = ctypes.CDLL("libseccomp.so.2")
    library.seccomp_init.restype = ctypes.c_void_p
    context = ctypes.c_void_p(library.seccomp_init(_REFUSE))

    def rule(action: int, name: str, *comparisons: _Comparison) -> None:
        number = library.seccomp_syscall_resolve_name(name.encode())
        if number >= 0:  # the call exists on this architecture
            array = (_Comparison * len(comparisons))(*comparisons)
            count = len(comparisons)
            assert library.seccomp_rule_add_array(context, action, number, count, array) == 0, name

    for name in sorted(allowed - {"socket", "clone", "clone3", "unshare", "setns"}):
        rule(_ALLOW, name)
    for family in families:
        rule(_ALLOW, "socket", _Comparison(0, _EQUAL, family, 0))
    rule(_ALLOW, "clone", _Comparison(0, _MASKED_EQUAL, NAMESPACES, 0))
    rule(_NO_SUCH_CALL, "clone3")  # seccomp cannot inspect its flags; libc falls back to clone
    assert library.seccomp_load(context) == 0


def expanded(names: list[str]) -> set[str]:
    """Return the named system calls, with systemd's ``@`` sets expanded."""
    found = {name for name in names if not name.startswith("@")}
    if sets := [name for name in names if name.startswith("@")]:
        result = subprocess.run(
            ["systemd-analyze", "--no-pager", "syscall-filter", *sets],
            check=True, capture_output=True, text=True,
        )  # fmt: skip
        words = (line.strip() for line in result.stdout.splitlines() if line.startswith(" "))
        found |= expanded([word for word in words if word and not word.startswith("#")])
    return found


if __name__ == "__main__":
    main()
