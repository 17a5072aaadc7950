"""The page about the papers names modules that exist, and those of an idea name its paper."""

import re
from pathlib import Path

ROOT = Path(__file__).parent.parent
PAGE = (ROOT / "docs" / "greedw-and-dsana.md").read_text(encoding="utf-8")


def test_named_modules_exist():
    paths = re.findall(r"`(greedw_\w+/[^`]*)`", PAGE)
    assert paths
    tops = ROOT, ROOT / "daemon", ROOT / "cli"
    assert [path for path in paths if not any((top / path).exists() for top in tops)] == []


def test_module_of_each_idea_names_its_paper():
    ideas = re.findall(r"^\| (GreedW|DSANA): [^|]+\| `([^`]+)`", PAGE, re.MULTILINE)
    assert len(ideas) == 5
    texts = ((paper, path, (ROOT / path).read_text(encoding="utf-8")) for paper, path in ideas)
    assert [path for paper, path, text in texts if paper not in text] == []
