"""The published comparisons of the two papers show the stored runs."""

from papers import PICTURE, chart, stored_runs, tables
from renew import ROOT


def test_picture_and_tables_show_the_stored_runs():
    runs = stored_runs()
    assert PICTURE.read_text(encoding="utf-8") == chart(runs), "run papers.py --report"
    page = (ROOT / "docs" / "benchmarks.md").read_text(encoding="utf-8")
    assert [table in page for table in tables(runs)] == [True] * 3
