"""The guards find the same names on all tested interpreters, and assume more on a newer one."""

import re
from pathlib import Path

import pytest

from greedw_p2p.scripts.script_code import bytecode
from greedw_p2p.scripts.script_code.own_code import ReadNames, is_only_reported

ROOT = Path(__file__).parents[3]


def code_of(body):
    source = f"def step(self, batch, settings, table): {body}"
    return compile(source, "train.py", "exec").co_consts[0]


def names_of(body):
    names = ReadNames()
    names.add(code_of(body), "train")
    return names


def test_both_variables_of_a_paired_instruction_count():
    names = names_of("return max(batch, settings), batch, table.values()")

    assert "settings" in names.passed
    assert names.may_loop_over("table")


def test_constant_keys_and_attributes_pass_no_variable():
    names = names_of("return settings['a'], batch[0], table.get('b', 1), getattr(self, 'c', 0)")

    assert names.passed.isdisjoint({"settings", "batch", "table"})
    assert not names.computes_attributes


def test_calls_reads_and_additions_are_distinguished():
    names = names_of("self.outputs.append(super().forward(self.scale) * self.head(RATE))")

    assert names.attributes == {"scale"}
    assert names.methods >= {"forward", "head"}
    assert names.globals == {"train": {"RATE", "super"}}


def test_loop_is_found_in_a_function_with_hundreds_of_names():
    earlier = "; ".join(f"self.a{number}" for number in range(300))
    assert names_of(f"{earlier}; return table.items()").may_loop_over("table")


@pytest.mark.parametrize(
    ("use", "expected"),
    [("self.log('a', x)", True), ("print(batch, x)", True), ("return batch * x", False)],
)
def test_value_that_is_only_logged_is_recognized(use, expected):
    code = code_of(f"x = table.item(); {use}")
    call = next(one for one in bytecode.instructions_of(code) if one.opname == "CALL")
    assert is_only_reported(code, call.offset) is expected


def test_newer_interpreter_reads_every_name_in_every_way(monkeypatch):
    monkeypatch.setattr(bytecode, "NEWEST_PYTHON", (3, 0))
    names = names_of("self.outputs.append(settings['inner']['a'] * RATE)")

    assert {"outputs", "RATE"} <= names.attributes & names.methods & names.globals["train"]
    assert all(map(names.may_loop_over, ("settings", "inner")))
    assert names.computes_attributes
    assert not is_only_reported(code_of("print(table.item())"), 2)


def test_newest_tested_interpreter_is_the_newest_supported_one():
    newest = "{}.{}".format(*bytecode.NEWEST_PYTHON)

    assert re.findall(r"Python :: (3\.\d+)", (ROOT / "pyproject.toml").read_text())[-1] == newest
    assert (ROOT / ".python-version").read_text() == f"{newest}\n"
    assert f'"{newest}"]' in (ROOT / ".github/workflows/ci.yml").read_text()
