"""Seeded fuzzers for the parsers of declarations, ignore files and edge lists.

    python -m tests.limits.fuzzers edges --seconds 600 --first 1000000

Each seed draws a valid input, whose result is known, and then damages it. A parser must return a
result or one of greedw's errors, within a bound of CPU time. A failure names its seed.
"""

import argparse
import bz2
import gzip
import lzma
import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import time
import warnings
from contextlib import chdir, suppress
from itertools import count
from pathlib import Path
from random import Random

from packaging.requirements import Requirement

from greedw_p2p.compute.program_errors import ProgramError
from greedw_p2p.compute.shipping.declared_requirements import read_declaration
from greedw_p2p.compute.shipping.ignore_rules import IgnoredPaths, is_matched, read_git_rules
from greedw_p2p.data.graphs.edge_list import read_edge_list
from greedw_p2p.data.graphs.graph import summarize_graph
from greedw_p2p.errors import DataSetError

CPU_S_MAX = 10
"""The time for one seed. A quadratic search in a repeated token exceeds it."""

REPEATS = 2, 3, 10, 101, 1001, 5000, 60_000
REPEAT_WEIGHTS = 40, 30, 20, 5, 3, 1, 1

COMMON_TOKENS = (
    *"019aé²٣#%\"'\\/.,;:|=-+*?!~@()[]{}<> \t\n\r\0\ufeff\xa0\x1c\u2028\udcff", "\r\n",
)  # fmt: skip
DECLARATION_TOKENS = (
    "==", "===", "~=", "^", ".*", "+cpu", "1!", "rc1", "0x", "a.", "'''", '"""', "[[", "#egg=",
    "--hash=", "file:", "git+", ".whl", "python_version", "sys_platform", "extra", "extras",
    "dependency_groups", "[project]", "[tool.poetry]", " and ", " or ", " in ", "; ", "-e ", "-r ",
    "\\\n", "-c requirements.txt\n", "{a=", "# /// script\n", "# ///\n", "+1", "lambda:",
)  # fmt: skip
IGNORE_TOKENS = "*a", "**/", "/**", "a/", "[a-", "[!", "[z-a]", "[[:alpha:]]", "~/", "../", "\n/"
EDGE_TOKENS = (
    "1e3", "1e99", "e", "-1", "1.5", "1,000", "->", "--", "//", "id", "node", "source", "target",
    "weight", "undirected", "inf", " 000", "{'weight': 2}", "# Edges: ", "% sym\n", "creator ",
    "%%MatrixMarket matrix coordinate real general\n", "9223372036854775808", "1 2\n",
)  # fmt: skip


def damaged(rng, text, tokens):
    """Return the bytes of a text after some insertions, deletions and repetitions."""
    for _ in range(rng.randint(1, 4)):
        at = rng.randint(0, len(text))
        end = at + rng.choice((0, 0, 0, 1, 2, 8, 100))
        token = rng.choice((rng.choice(COMMON_TOKENS), rng.choice(tokens), text[at:end][:8], ""))
        times = rng.choices(REPEATS, REPEAT_WEIGHTS)[0] if rng.random() < 0.3 else 1
        text = text[:at] + token * times + text[end:]
    if rng.random() < 0.05:
        return text.encode("utf-16", "replace")[: rng.choice((None, -1))]
    return text.encode(errors="surrogateescape")


def fuzz_declarations(rng):
    names = rng.sample(["numpy", "torch", "tqdm", "pandas", "timm", "einops"], rng.randint(1, 4))
    versions = "", ">=1.2", "==2.1.0+cpu", "~=1.4", "[all]>1,<3", ">1; python_version > '3'"
    entries = [name + rng.choice(versions) for name in names]
    listed = ", ".join(f'"{entry}"' for entry in entries)
    ranges = "".join(f'{name} = "{rng.choice(("^1.2", "~2", "*", "1.0"))}"\n' for name in names)
    poetry = f'[tool.poetry.dependencies]\npython = "^3.9"\n{ranges}'
    lock = f'[[package]]\nname = "{names[0]}"\nversion = "1.2"\n'
    own = f'name = "own"\ndependencies = ["own[a]"]\noptional-dependencies.a = [{listed}]\n'
    files = rng.choice([
        {"requirements.txt": "\n".join([*entries, "git+https://example.org/lib.git@main # a"])},
        {"requirements.txt": "-r base.txt\n-c base.txt\n", "base.txt": "\n".join(entries)},
        {"pyproject.toml": f'[project]\nrequires-python = ">=3.9"\ndependencies = [{listed}]\n'},
        {"pyproject.toml": f'[project]\n{own}[tool.uv.sources]\nlib = {{ path = "lib" }}\n'},
        {"pyproject.toml": poetry, "poetry.lock": lock},
        {"setup.cfg": "[options]\ninstall_requires =\n" + "".join(f"  {n}\n" for n in entries)},
        {"setup.py": f"needed = [{listed}]\nsetup(install_requires=needed)\n"},
        {"train.py": f"# /// script\n# dependencies = [{listed}]\n# ///\nimport os\n"},
    ])  # fmt: skip
    for name, text in files.items():
        Path(name).write_text(text)
    assert [one.name for one in read_declaration(Path("train.py")).requirements] == names
    name = rng.choice(sorted(files))
    Path(name).write_bytes(damaged(rng, files[name], DECLARATION_TOKENS))
    with suppress(ProgramError):
        for requirement in read_declaration(Path("train.py"), "3.12.1").requirements:
            assert Requirement(str(requirement)).name == requirement.name
            requirement.specifier.contains("1.2")


def fuzz_ignore_files(rng):
    names = "a", "b", "ab", "data", "data.py", "a.log", "logs", "a b", "#a", "!a", "[a]"
    wildcards = "*", "**", "*.log", "dat*", "?", "*a*", "a*b", "[ab]", "[a-d]*", "*a*a*", "lo?s"
    escapes = r"\#a", r"\!a", r"a\ b", r"\[a]", "[", "a\\", "", "***", "[!a]*"

    def line():
        parts = rng.choices((*names, *wildcards, *wildcards, *escapes), k=rng.randint(1, 4))
        start, end = rng.choice(("", "", "", "/", "!", "!/")), rng.choice(("", "", "/", " "))
        return start + "/".join(parts[: rng.choice((1, 1, 2, 4))]) + end

    def path():
        return "/".join(rng.choices(names, k=rng.randint(1, 5)))

    lines, paths = [line() for _ in range(rng.randint(1, 8))], [path() for _ in range(40)]
    # Unlike git, greedw takes other backslashes for those of Windows, and no slash in brackets.
    lines = [line for line in lines if not re.search(r"\\(?![#!\[ ])|\[/.*\]", line)]
    top = str(Path.cwd())
    Path(".greedwignore").write_text("\n".join(lines))
    ignored = IgnoredPaths([top])
    found = {one for one in paths if f"{top}/{one}" in ignored}
    assert found == _ignored_by_git(lines, paths), lines
    content = damaged(rng, "\n".join(lines), IGNORE_TOKENS)
    for name in (".greedwignore", ".gitignore"):
        Path(name).write_bytes(content)
    with suppress(ProgramError):
        ignored, rules = IgnoredPaths([top]), read_git_rules(top, ".gitignore")
        assert f"{top}/greedw-runs/" in ignored
        for one in (*paths, "a" * 255, "a/" * 120, "a\nb/\udcff"):
            is_ignored = f"{top}/{one}" in ignored
            first, slash, _ = one.partition("/")
            assert is_ignored or f"{top}/{first}{slash}" not in ignored
            is_matched(f"{top}/{one}", rules)


def _ignored_by_git(lines, paths):
    """Ask git, with a further line for the directory that ``data/**`` matches in greedw."""
    with open(".gitignore", "w") as file:
        for line in lines:
            if found := re.fullmatch(r"(?!#)(!?)/?(.+?)(?:/\*\*+)+/? *", line):
                file.write(f"{found[1]}/{found[2]}/\n")
            file.write(f"{line}\n")
    for name in ("objects", "refs"):
        os.makedirs(f".git/{name}")
    Path(".git/HEAD").write_text("ref: refs/heads/main\n")
    done = subprocess.run(
        ["git", "-c", "core.excludesFile=/dev/null", "check-ignore", "--no-index", "--stdin", "-z"],
        input="\0".join(paths),
        env={"PATH": os.environ["PATH"]},
        capture_output=True,
        text=True,
        check=False,
    )
    shutil.rmtree(".git")
    assert done.returncode in {0, 1}, done.stderr
    return set(done.stdout.split("\0")[:-1])


def fuzz_edges(rng):
    edges = [(rng.randint(2, 9) * 7, rng.randint(1, 500)) for _ in range(rng.randint(4, 40))]
    separator, node = rng.choice((" ", "\t", ",", ";")), rng.choice(("{}", "{}", '"{}"', "n{}"))
    extra = rng.choice(("", "", f"{separator}0.5", f"{separator}{{'weight': 2}}"))
    header = rng.choice(("", "", f"# Nodes: 9 Edges: {len(edges)}\n", "% asym unweighted\n"))
    if not extra:
        header += rng.choice(("", f"source{separator}target\n"))
    rows = (f"{node.format(one)}{separator}{node.format(other)}{extra}\n" for one, other in edges)
    text, file = header + "".join(rows), Path("edges")
    compress = rng.choice((*[bytes] * 9, gzip.compress, bz2.compress, _xz))
    file.write_bytes(compress(text.encode()))
    found = read_edge_list(file, weighted=False)
    ids = [int(name[1:]) for name in found.names] or range(501)
    assert [(ids[one], ids[other]) for one, other in found.endpoints.tolist()] == edges, text
    content = bytearray(compress(damaged(rng, text, EDGE_TOKENS)))
    if content and rng.random() < 0.1:
        content[rng.randrange(len(content))] = rng.randrange(256)
    file.write_bytes(content)
    with suppress(DataSetError):
        summary = summarize_graph(str(file))
        assert 1 <= summary.nodes <= 2 * summary.edges


def _xz(content):
    return lzma.compress(content, preset=0)


FUZZERS = {
    "declarations": fuzz_declarations,
    "ignore-files": fuzz_ignore_files,
    "edges": fuzz_edges,
}


def run_seed(name, seed, directory):
    """Try one seed in an empty directory, and leave that empty unless the seed fails."""

    def interrupt(*_):
        raise AssertionError(f"no result after {CPU_S_MAX} s of CPU time")

    previous = signal.signal(signal.SIGVTALRM, interrupt)
    signal.setitimer(signal.ITIMER_VIRTUAL, CPU_S_MAX)
    try:
        # Python warns of an invalid escape in a damaged setup.py, as it would at its start.
        with chdir(directory), warnings.catch_warnings(action="error"):
            warnings.filterwarnings("ignore", module="<unknown>")
            FUZZERS[name](Random(seed))  # noqa: S311
    except BaseException as error:
        error.add_note(f"to repeat it: python -m tests.limits.fuzzers {name} --first {seed}")
        raise
    finally:
        signal.setitimer(signal.ITIMER_VIRTUAL, 0)
        signal.signal(signal.SIGVTALRM, previous)
    for file in directory.iterdir():
        file.unlink()


def main():
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("name", choices=FUZZERS)
    parser.add_argument("--seconds", type=float, default=0, help="default: one seed")
    parser.add_argument("--first", type=int, default=0, help="the first seed")
    options = parser.parse_args()
    end_s = time.monotonic() + options.seconds
    with tempfile.TemporaryDirectory() as directory:
        for seed in count(options.first):
            run_seed(options.name, seed, Path(directory))
            if time.monotonic() >= end_s:
                break
    sys.stdout.write(
        f"{options.name}: {seed + 1 - options.first:,} seeds from {options.first:,} passed in "
        f"{time.process_time():.0f} s of CPU time\n"
    )


if __name__ == "__main__":
    main()
