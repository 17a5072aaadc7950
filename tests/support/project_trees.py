"""Drawn edits of a small project, as its user or its command makes them."""

import itertools
import os
import shutil
from pathlib import Path
from typing import NamedTuple

LINK_TARGET = "model"
"""The path to which all links lead. It is never a link, so each link has one spelling."""

NAMES = LINK_TARGET, "a", "b", "d", "e", "d/x", "d/y", "e/x", "d/x/z"
"""The paths that may be a file, a directory or a link."""

SOURCE, LIST = "conf.py", "list.csv"
"""The files with the project's absolute path."""


class Node(NamedTuple):
    """A path. ``content`` is a file's bytes or a link's text."""

    kind: str
    content: bytes = b""
    mode: int = 0
    modified_ns: int = 0


def read_tree(top):
    """Return the paths below a directory by their relative names."""
    found, pending = {}, [str(top)] if os.path.isdir(top) else []
    while pending:
        for entry in list(os.scandir(pending.pop())):
            status = entry.stat(follow_symlinks=False)
            attributes = status.st_mode & 0o777, status.st_mtime_ns
            if entry.is_symlink():
                node = Node("link", os.fsencode(os.readlink(entry.path)))
            elif entry.is_dir():
                node = Node("directory", b"", *attributes)
                pending.append(entry.path)
            else:
                with open(entry.path, "rb") as file:
                    node = Node("file", file.read(), *attributes)
            found[entry.path[len(str(top)) + 1 :]] = node
    return dict(sorted(found.items()))


def files_of(tree):
    """Return the content of each regular file that is not empty."""
    return {name: one.content for name, one in tree.items() if one.kind == "file" and one.content}


def remove(path):
    if path.is_dir() and not path.is_symlink():
        shutil.rmtree(path)
    else:
        path.unlink(missing_ok=True)


class Editor:
    """Changes trees. Each new content is unique, and has the same size as the others."""

    def __init__(self, rng, log):
        self._rng = rng
        self._log = log
        self._numbers = itertools.count()
        self._renamed = []
        self._common = [
            *(self.write, self.write, self.write, self.overwrite_in_place, self.append),
            *(self.delete, self.rename, self.swap, self.duplicate, self.chmod, self.touch),
            *(self.make_directory, self.make_link, self.make_empty, self.write_source),
        ]

    def new_content(self):
        return b"content %05d\n" % next(self._numbers)

    def edit_as_user(self, top):
        self._apply(self._common, top)

    def edit_as_command(self, top):
        own = self.hard_link, self.repeat_mode, self.compile, self.make_venv, self.write_list
        self._apply([*self._common, *own, self.rename, self.rename_back, self.rename_back], top)

    def _apply(self, edits, top):
        edit, name = self._rng.choice(edits), self._rng.choice(NAMES)
        files = [one for one in NAMES if _is_plain_file(top, one)]
        file = self._rng.choice(files) if files else None
        self._log(f"  {edit.__name__} name={name} file={file}")
        if file is None:
            self.write(top, name, file)
        else:
            edit(top, name, file)

    # Each edit gets any name, and that of an existing file.

    def write(self, top, name, _file):
        _cleared(top, name).write_bytes(self.new_content())

    def overwrite_in_place(self, top, _name, file):
        before = (top / file).stat()
        (top / file).write_bytes(self.new_content())
        os.utime(top / file, ns=(before.st_atime_ns, before.st_mtime_ns))

    def append(self, top, _name, file):
        with (top / file).open("ab") as output:
            output.write(self.new_content())

    def delete(self, top, name, file):
        remove(top / (file if "/" in name else name))

    def rename(self, top, name, file):
        if {name, file[0]} == {"d", "e"} and (top / file[0]).is_dir():
            file = file[0]
        if _are_apart(name, file):
            (top / file).rename(_cleared(top, name))
            self._renamed.append((name, file))

    def rename_back(self, top, _name, _file):
        if self._renamed:
            name, old = self._renamed.pop()
            if _is_plain_file(top, name):
                (top / name).rename(_cleared(top, old))

    def swap(self, top, name, file):
        if name != file and _is_plain_file(top, name):
            (top / name).rename(top / "swapped")
            (top / file).rename(top / name)
            (top / "swapped").rename(top / file)

    def duplicate(self, top, name, file):
        if _are_apart(name, file):
            shutil.copy2(top / file, _cleared(top, name))

    def hard_link(self, top, name, file):
        if _are_apart(name, file):
            os.link(top / file, _cleared(top, name))

    def chmod(self, top, _name, file):
        (top / file).chmod(self._rng.choice((0o600, 0o644, 0o755)))

    def repeat_mode(self, top, _name, file):
        (top / file).chmod((top / file).stat().st_mode)

    def touch(self, top, _name, file):
        os.utime(top / file, (self._rng.randrange(10**9),) * 2)

    def make_directory(self, top, name, _file):
        _cleared(top, name).mkdir(self._rng.choice((0o700, 0o755)))

    def make_link(self, top, name, _file):
        if name != LINK_TARGET:
            _cleared(top, name).symlink_to("../" * name.count("/") + LINK_TARGET)

    def make_empty(self, top, name, _file):
        _cleared(top, name).touch()

    def write_source(self, top, _name, _file):
        (top / SOURCE).write_bytes(b'DATA = "%b/d"  # %b' % (bytes(top), self.new_content()))
        (top / SOURCE).chmod(0o755)

    def write_list(self, top, _name, _file):
        (top / LIST).write_bytes(b"%b/a,%b" % (bytes(top), self.new_content()))

    def compile(self, top, _name, _file):
        _cleared(top, "__pycache__/conf.pyc").write_bytes(b"compiled")

    def make_venv(self, top, _name, _file):
        for name in ("pyvenv.cfg", "bin/python", "lib/site.py", "include/site.h"):
            _cleared(top, f"venv/{name}").write_bytes(b"installed")


def _is_plain_file(top, name):
    path = os.path.join(top, name)
    return os.path.isfile(path) and os.path.realpath(path) == path


def _are_apart(one, other):
    return not (Path(one).is_relative_to(other) or Path(other).is_relative_to(one))


def _cleared(top, name):
    """Return a path that does not exist, and whose parents are directories."""
    for parent in reversed(Path(name).parents[:-1]):
        if (top / parent).is_symlink() or not (top / parent).is_dir():
            remove(top / parent)
            (top / parent).mkdir()
    remove(top / name)
    return top / name
