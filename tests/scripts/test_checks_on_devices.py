"""The checks of a script on the test device: their copies to the host, and unlike GPUs."""

import importlib
from types import SimpleNamespace
from unittest import mock

import pytest

from greedw_p2p.compute.programs.host import ProgramHost

torch = pytest.importorskip("torch")

from greedw_p2p.compute.programs.stored_model import model_file_of
from greedw_p2p.description.program_settings import SCRIPT_FILE
from greedw_p2p.loading.program_loader import ProgramLoader
from greedw_p2p.scripts.checks.failed_checks import CheckError
from greedw_p2p.scripts.inputs.input_search import InputSearch
from greedw_p2p.scripts.inputs.step_inputs import StepInputs
from greedw_p2p.scripts.objects import contents
from greedw_p2p.scripts.objects.contents import digest_of
from tests.compute.programs.rounds import examine_program
from tests.support.device_runs import run_on_device
from tests.support.scripts.submission import in_new_process, submit

# ruff: noqa: E402

pytestmark = [pytest.mark.slow, pytest.mark.device]

SCRIPT = """
import torch, greedw
from torch import nn

torch.manual_seed(0)
base = nn.Embedding.from_pretrained(torch.rand({rows}, 64))
layers = nn.Linear(64, {width}), {layer}, nn.Linear({width}, 1)
model = nn.Sequential(base, *layers).to("strict")
loader = torch.utils.data.DataLoader(list(range(32)), 8)
optimizer = torch.optim.SGD(model[1:].parameters(), 0.01)
loss = lambda model, batch: {factor} * model(batch).square().mean()
for step in greedw.train(model, loader, optimizer, loss, epochs=1):
    pass
"""


def device():
    return importlib.import_module("tests.support.strict_device")


def submit_and_count(path):
    return submit(path, "train.py", ()), device().COPIES.bytes_to_host


def open_and_count(path, request):
    programs = ProgramLoader()
    spec, _ = examine_program(path, programs, **request)
    model_file_of(*programs.open(spec))
    return device().COPIES.bytes_to_host


def copied_bytes(directory, **sizes):
    directory.mkdir()
    (directory / "train.py").write_text(SCRIPT.format(factor=1, layer="nn.ReLU()", **sizes))
    request, by_script = in_new_process(submit_and_count, directory / SCRIPT_FILE)
    return by_script + in_new_process(open_and_count, directory / SCRIPT_FILE, request)


def count_copies(directory):
    importlib.import_module("torch._dynamo")  # each process's optimizer would import it
    rows, width = 270_000, 60_000  # a smaller base would be backed up
    frozen = copied_bytes(directory / "frozen", rows=rows, width=4) / (4 * 64 * rows)
    trained = copied_bytes(directory / "trained", rows=32, width=width) / (4 * 66 * width)
    assert frozen < 0.01
    # The initial state, the dry run's backup, two first gradients, and samples of later ones.
    assert trained < 6


def test_checks_copy_no_large_frozen_base_and_few_gradients_to_the_host(tmp_path):
    run_on_device(count_copies, tmp_path)


def verify_on(path, name):
    """Return the refusal of a worker whose GPU draws other numbers than the script's."""
    seed, properties = torch.strict.manual_seed_all, vars(torch.strict.get_device_properties())
    torch.strict.manual_seed_all = lambda number: seed(number ^ 1)
    torch.strict.get_device_properties = lambda _: SimpleNamespace(**properties | {"name": name})
    try:
        ProgramLoader().load(str(path)).admit(b"", ProgramHost())
    except CheckError as error:
        return str(error)
    return ""


def compare_gpus(directory):
    importlib.import_module("torch._dynamo")
    script, path = directory / "train.py", directory / SCRIPT_FILE
    layer = "nn.TransformerEncoderLayer(8, 2, 8, dropout=0.5, norm_first=True)"
    script.write_text(SCRIPT.format(rows=32, width=8, layer=layer, factor=1))
    in_new_process(submit, path, script.name, ())

    assert in_new_process(verify_on, path, "other model") == ""
    assert "the loss of a batch is" in in_new_process(verify_on, path, "test device")
    script.write_text(SCRIPT.format(rows=32, width=8, layer=layer, factor=1.02))
    assert "the loss of the same samples is" in in_new_process(verify_on, path, "other model")
    script.write_text(SCRIPT.format(rows=32, width=8, layer=layer.replace("0.5", "0.4"), factor=1))
    assert "its dropout rates differ" in in_new_process(verify_on, path, "other model")


def test_other_gpu_model_may_have_other_dropout_masks_but_no_other_loss(tmp_path):
    run_on_device(compare_gpus, tmp_path)


def compare_permutations():
    one, other = (torch.tensor(row).to("strict:0") for row in ([1.0, 1, 0], [0.0, 1, 1]))
    assert digest_of(one) == digest_of(one.clone()) != digest_of(other)


def test_guards_notice_a_permutation_on_a_device():
    run_on_device(compare_permutations)


def compare_scalars():
    layer = torch.nn.Identity()
    layer.offset = torch.ones(()).to("strict:0")
    inputs = StepInputs(InputSearch(lambda: {"the model": layer}))
    with mock.patch.object(contents, "checksum", side_effect=AssertionError):
        assert not inputs.changes(is_thorough=False)
    layer.offset += 1
    assert [one.name for one in inputs.changes(is_thorough=False)] == ["offset of the model"]


def test_guards_compare_a_librarys_scalar_without_waiting_for_the_device():
    run_on_device(compare_scalars)


def change_one_of_many_tensors():
    rows = [(torch.ones(2, device="strict"), torch.tensor(0)) for _ in range(300)]
    inputs = StepInputs(InputSearch(lambda: {"rows": rows}))
    assert not inputs.changes()
    rows[77][0].data.add_(1)
    assert inputs.changes()


def test_guards_notice_a_write_to_one_of_many_tensors_on_a_device():
    run_on_device(change_one_of_many_tensors)
