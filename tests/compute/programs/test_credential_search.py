"""Credentials in large files, and source files whose names resemble those of credentials."""

import json

import pytest

from greedw_p2p.compute.shipping import credentials
from greedw_p2p.compute.shipping.credentials import is_credential

TOKEN = "hf_" + "ab" * 17
KEY = "3f9a" * 10
HEADER = "-----BEGIN PRIVATE " + "KEY-----\n"
FILLER = "step loss accuracy\n" * 5000


@pytest.fixture
def is_withheld(tmp_path):
    def check(name, text):
        (tmp_path / name).write_text(text)
        return is_credential(str(tmp_path / name), name, len(text))

    return check


@pytest.mark.parametrize(
    ("name", "line", "expected"),
    [
        ("try2.ipynb", f"login('{TOKEN}')", True),
        ("try2.ipynb", json.dumps(f'WANDB_API_KEY = "{KEY}"'), True),
        ("slurm-17.out", "ghp_" + "a1" * 18, True),
        ("run.yaml", f"password: {KEY}", True),
        ("results.json", json.dumps({"hub_token": TOKEN}), True),
        ("results_2026.json", json.dumps({"hub_token": TOKEN}), True),
        ("notes.txt", "id=AKIA" + "B7" * 8, True),
        ("backup", HEADER + "Ab3/" * 16, True),
        ("README.md", "hf_" + "x" * 34, False),
        ("questions.txt", HEADER, False),
        ("proteins.fasta", "AKIA" + "LV" * 8, False),
        ("plots.ipynb", "Qz9AKIA" + "B7" * 8 + "+a", False),
        ("samples.xml", f'<row password="{KEY}"/>', False),
    ],
    ids=lambda value: str(value)[:14],
)
def test_middle_of_a_large_file_is_searched(is_withheld, name, line, expected):
    assert is_withheld(name, f"{FILLER}{line}\n{FILLER}") is expected


def test_middle_of_a_file_with_many_megabytes_is_searched(is_withheld):
    assert is_withheld("dump.jsonl", f"{30 * FILLER}{TOKEN}\n{30 * FILLER}")


def test_only_the_ends_of_one_among_many_samples_are_searched(is_withheld, tmp_path):
    for number in range(50):
        (tmp_path / str(number)).mkdir()
        (tmp_path / f"0/{number}.txt").touch()
    assert is_withheld("0/1.txt", f"{TOKEN}\n{FILLER}")
    assert is_withheld("0/2.txt", f"{FILLER}{TOKEN}")
    assert not is_withheld("0/3.txt", f"{FILLER}{TOKEN}\n{FILLER}")
    assert is_withheld("0/index.json", f"{FILLER}{TOKEN}\n{FILLER}")


def test_search_of_a_huge_file_is_bounded_and_not_repeated(tmp_path, monkeypatch):
    sizes = []
    monkeypatch.setattr(credentials, "_has_token", lambda text, _: sizes.append(len(text)))
    with (tmp_path / "corpus.txt").open("w") as file:
        file.write(20 * FILLER)
        file.truncate(2**30)
    for _ in range(3):
        is_credential(file.name, "corpus.txt", 2**30)
    assert 0 < sum(sizes) < 65 * 2**20


def test_large_binary_file_is_not_searched(is_withheld, tmp_path):
    assert not is_withheld("weights.bin", f"\0{FILLER}{TOKEN}")
    assert not is_credential(str(tmp_path / "never-opened.jpg"), "never-opened.jpg", 2**20)


@pytest.mark.parametrize(
    ("name", "source", "expected"),
    [
        ("add_token.py", "", False),
        ("add_token.py", 'tokenizer.add_tokens(["<image>"])', False),
        ("next_token.cu", "int token = argmax(logits);", False),
        ("keys.py", 'LABEL = "label"', False),
        ("add_token.py", f'login("{TOKEN}")', True),
        ("keys.py", f'WANDB = "{KEY}"', True),
        ("set_token.sh", f"export COMET={KEY}", True),
        ("hf_token.py", 'VALUE = "short"', True),
        ("my_token.txt", "short", True),
    ],
)
def test_source_with_an_ordinary_name_is_judged_by_its_content(is_withheld, name, source, expected):
    assert is_withheld(name, source) is expected
