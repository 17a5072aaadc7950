"""Commands and messages lose their credentials, and nothing else."""

import shlex

import pytest

from greedw_p2p.compute.shipping.secret_values import (
    MASK,
    command_secrets,
    masked_command,
    masked_text,
    program_secrets,
)

TOKEN = "hf_" + "ab" * 17
KEY = "3f9a" * 10


@pytest.mark.parametrize(
    ("line", "secret"),
    [
        ("train.py --hub_token {}", TOKEN),
        ("train.py {}", TOKEN),
        ("train.py --wandb-key={}", KEY),
        ("train.py +logger.api_key={}", KEY),
        ("train.py --password {}", "'correct horse'"),
        ("train.py --db postgres://ada:{}@db/runs", "hunter2"),
        ("train.py --repository https://{}@example.org/r.git", KEY),
        ("train.py --data 'https://example.org/d.tar?token={}&v=1'", KEY),
        ("""train.py --settings '{{"api_key": "{}", "rate": 1}}'""", "abc123def456"),
        ("train.py --header 'Authorization: Bearer {}'", "abcdefghijklmnopq"),
        ("env HF_TOKEN={} python train.py", "private"),
        ("sh -c 'python train.py --hub_token {}&& echo done'", "private-value"),
        ("sh -c 'export API_KEY=\"{}\"; python train.py'", "private"),
        ("sh -c 'wandb login {}; python train.py'", KEY),
        ("python -c 'login(password=\"{}\")'", "private"),
    ],
)
def test_command_loses_only_its_credential(line, secret):
    command, value = line.format(secret), secret.strip("'")
    assert list(command_secrets(shlex.split(command))) == [value]
    assert masked_command(command) == command.replace(value, MASK[: len(value)])
    assert masked_command(masked_command(command)) == masked_command(command)


@pytest.mark.parametrize(
    "line",
    [
        "train.py --max_tokens 2048 --eos_token '<|endoftext|>' --label_key sentence1",
        f"train.py --revision {KEY} --run_id {KEY[:32]} mlruns/0/{KEY[:32]}/model",
        "train.py --use_auth_token --output_dir checkpoints/first --tokenizer bert-base-uncased",
        "sh -c 'python train.py --hub_token $HF_TOKEN'",
        "python -c 'print(sorted(rows, key=operator.itemgetter(1)))'",
    ],
)
def test_ordinary_command_is_unchanged(line):
    assert masked_command(line) == line


def test_value_of_a_secret_variable_counts_under_any_option(monkeypatch):
    monkeypatch.setenv("DB_PASSWORD", "correct-horse")
    assert command_secrets(["train.py", "-pcorrect-horse"]) == {"correct-horse": "DB_PASSWORD"}


def test_unnamed_credentials_get_distinct_variables():
    assert sorted(command_secrets(["train.py", TOKEN, KEY]).values()) == ["SECRET_1", "SECRET_2"]


def test_message_keeps_the_code_of_its_traceback():
    code = "model(token_type_ids=token_type_ids, key=operator.itemgetter, password=args.password)"
    text = f"{code}\nNamespace(hub_token='{TOKEN}', api_key='{KEY}')"
    assert masked_text(text) == f"{code}\nNamespace(hub_token='{MASK}', api_key='{MASK}')"


def test_program_has_the_credentials_of_its_arguments_and_files():
    files = {
        ".env": b"DB_PASSWORD=correct-horse\nRATE=0.001\n",
        "wandb_key.txt": f"{KEY}\n".encode(),
        "train.py": b"password = args.password\n",
    }
    found = program_secrets(["--hub_token", TOKEN], files)
    assert found == {TOKEN.encode(), b"correct-horse", KEY.encode()}


@pytest.mark.parametrize(
    ("line", "masked"),
    [
        ('print(f"a {b}")', 'print(f"a {b}")'),
        ('run"--hub_token abcdEFGH12345"', f'run"--hub_token {MASK}"'),
        ('a="' * 2_000 + " " + '"' * 2_000,) * 2,
    ],
    ids=["code", "option", "deep"],
)
def test_quotes_within_a_word_end_the_search(line, masked):
    assert masked_command(line) == masked
