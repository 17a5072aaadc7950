"""A script that is given in place of a program is recognized from its source."""

import pytest

from greedw_p2p.compute.program_errors import ProgramError
from greedw_p2p.compute.shipping.bundle import Bundle
from greedw_p2p.loading.script_detection import check_source

FUNCTIONS = "def model(): ...\ndef data(): ...\ndef loss(model, batch): ...\n"


def bundle_of(source):
    return Bundle("a.py", {"a.py": source.encode()})


@pytest.mark.parametrize(
    "source",
    [
        FUNCTIONS,
        FUNCTIONS + "if __name__ == '__main__':\n  for x in data(): loss(model(), x).backward()",
        FUNCTIONS + "def main():\n  for x in data(): loss(model(), x).backward()",
        FUNCTIONS + "assert loss(model(), data()[0]) > 0",
        FUNCTIONS + "for line in open('words'): print(line)",
        FUNCTIONS + "TOTAL = " + "+".join("1" * 900),
        "from common import data, cross_entropy as loss\nclass model: ...",
        "model, data = partial(Net, 3), lambda: ([], [])\ntry: from a import loss\nexcept: ...",
        "from common import *",
        "globals().update(functions())",
        "def set_up():\n  global model, data, loss\n  model = data = loss = print\nset_up()",
    ],
    ids=lambda source: source.removeprefix(FUNCTIONS)[:30],
)
def test_source_of_a_program_is_accepted(source):
    assert check_source(bundle_of(source)) is None


@pytest.mark.parametrize(
    ("source", "message"),
    [
        ("Trainer(Net()).train()", r"no function model\(\)"),
        ("model = Net()\nfor data in loader:\n  loss = model(data)", r"no function data\(\)"),
        ("def main():\n  model = data = loss = 0\nmain()", r"no function model\(\)"),
        (
            "if '__main__' == 0: ...\nif __name__ == \"__main__\":\n  model = data = loss = 0",
            "no f",
        ),
        (FUNCTIONS + "for x in data(): loss(net, x)", "trains when it is imported"),
        ("from a import *\nwhile True:\n  net(x).sum().backward()", "trains when it is imported"),
    ],
)
def test_source_of_a_script_is_refused(source, message):
    with pytest.raises(ProgramError, match=message) as error:
        check_source(bundle_of(source))
    assert "greedw run a.py" in error.value.hint
