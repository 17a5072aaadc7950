"""Names in rank tables: verbatim in ``.tsv``, and never a formula in ``.csv``."""

import csv
import io

import numpy as np
import pytest

from greedw_daemon.checkpoints.pagerank_scores import Ranking

FORMULAS = ("=1+1", "+1", "-x", "@x", "\tx", "\rx", " =1", "'=1", '"=1"', "\uff1d1", '=A1&",x"')
ORDINARY = ("a=b", "Zoë 東京", 'say "hi", you', "a;b", "two\n=lines", "a\t=b", "'tis", "")


def ranking(count: int) -> Ranking:
    return Ranking(np.arange(count), np.full(count, 0.25))


def test_csv_marks_formulas_as_text_and_keeps_other_names() -> None:
    names = FORMULAS + ORDINARY
    content = ranking(len(names)).csv(names)
    assert content.startswith(b"\xef\xbb\xbf")
    heading, *rows = csv.reader(io.StringIO(content.decode("utf-8-sig"), newline=""))
    assert heading == ["node", "rank", "name"]
    assert [name for _, _, name in rows] == [*(f"'{name}" for name in FORMULAS), *ORDINARY]


def test_csv_without_names_is_ascii() -> None:
    assert ranking(2).csv(()) == b"node,rank\r\n0,0.25\r\n1,0.25\r\n"


@pytest.mark.parametrize("name", ["=1+1", 'say "hi"', "two\n=lines", "a\t=b", "\rx"])
def test_tsv_has_one_row_with_the_exact_name(name: str) -> None:
    text = io.StringIO(ranking(1).table([name]).decode(), newline="")
    assert list(csv.reader(text, delimiter="\t"))[1:] == [["0", "0.25", name]]


def test_only_names_of_ranked_nodes_count_as_formulas() -> None:
    names = ORDINARY + FORMULAS
    assert ranking(len(names)).formula_names(names) == list(FORMULAS)
    assert ranking(len(ORDINARY)).formula_names(names) == []
    assert ranking(2).formula_names(()) == []
