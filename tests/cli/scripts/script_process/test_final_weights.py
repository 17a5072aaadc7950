"""The weights that a script stores after its own last step, and their choice for export."""

from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from greedw_cli.models.checkpoint_choice import load_checkpoint
from greedw_cli.models.own_trainings import newest_training, own_trainings
from greedw_daemon.checkpoints.own_weights import OwnWeightFiles
from greedw_p2p import disk_limit
from greedw_p2p.description.program_settings import ScriptSettings
from greedw_p2p.errors import CheckpointError, DaemonError, DataSetError

torch = pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]'")

from greedw_cli.scripts.script_process import final_weights  # noqa: E402
from greedw_p2p.compute.pytorch.export import live_weights, saving  # noqa: E402

PROGRAM = SimpleNamespace(
    name="a.py", train=[], held_out=[], variables=tuple, is_own=lambda _: False, param_groups=None
)


def new_model():
    torch.manual_seed(0)
    layers = [torch.nn.Linear(16, 16, dtype=one) for one in (torch.bfloat16, torch.float64)]
    frozen = torch.nn.Linear(16, 16).requires_grad_(requires_grad=False)
    return torch.nn.Sequential(*layers, layers[0], torch.nn.BatchNorm1d(16), frozen)


def store(directory, run="a-000001"):
    model = new_model()
    trained = [one for one in model.parameters() if one.requires_grad]
    for tensor in (*trained, *model.buffers()):
        tensor.detach().add_(3)
    recipe = SimpleNamespace(
        module=model,
        state_tensors=list,
        optimizer=SimpleNamespace(state_dict=lambda: {"moments": torch.ones(100_000)}),
        schedulers=(),
        settings=ScriptSettings(steps=7, batches=3),
        orders=SimpleNamespace(samples=10, batch_size=4, seed=0),
    )
    job = final_weights.describe_training(recipe, run, "", 7)
    final_weights.store_weights(directory, job, recipe, set(map(id, trained)))
    return model


def test_weights_are_exact_and_large_frozen_ones_are_only_compared(tmp_path, monkeypatch):
    monkeypatch.setattr(saving, "CONSTANT_BYTES_MAX", 100)
    trained, model = store(tmp_path), new_model()
    loaded = load_checkpoint(tmp_path, None)
    file = live_weights.read_model(loaded.snapshot)
    assert (loaded.job.next_round, loaded.job.spec.rounds) == (7, 7)
    assert [one.name for one in file.tensors if not one.is_stored] == ["4.weight", "4.bias"]
    assert file.keys.keys() == trained.state_dict().keys()

    saving.restore(PROGRAM, model, file, None, 7, live_weights.FROZEN_STRIDE)
    torch.testing.assert_close(model.state_dict(), trained.state_dict(), rtol=0, atol=0)
    model[4].weight.neg_()
    with pytest.raises(DataSetError, match="frozen parameters"):
        saving.restore(PROGRAM, model, file, None, 7, live_weights.FROZEN_STRIDE)


def test_full_disk_first_costs_the_optimizer_state_and_never_selects_an_older_run(
    tmp_path, monkeypatch, capsys
):
    monkeypatch.setattr(disk_limit, "missing_bytes", lambda _, nbytes: max(nbytes - 100_000, 0))
    store(tmp_path)
    assert "optimizer" not in load_checkpoint(tmp_path, None).snapshot.metadata
    assert not capsys.readouterr().err

    monkeypatch.setattr(disk_limit, "missing_bytes", lambda _, nbytes: nbytes)
    store(tmp_path, "a-000002")
    assert "warning: the weights are not stored" in capsys.readouterr().err
    with pytest.raises(DaemonError, match="a-000002 are not here: they could not be stored"):
        load_checkpoint(tmp_path, None)
    with pytest.raises(DaemonError, match="more than one"):
        load_checkpoint(tmp_path, "a-")
    assert load_checkpoint(tmp_path, "a-000001").job.spec.id == "a-000001"


def test_damaged_weights_are_an_error(tmp_path):
    store(tmp_path)
    path = OwnWeightFiles(tmp_path, "a-000001").state
    path.write_bytes(path.read_bytes()[:-8] + b"damaged!")
    with pytest.raises(CheckpointError, match="checksum"):
        load_checkpoint(tmp_path, None)


@pytest.mark.parametrize(
    ("name", "delay_s", "is_newest"), [("old", 60, True), ("new", -60, True), ("new", 60, False)]
)
def test_only_a_later_job_replaces_the_weights_as_the_default(
    tmp_path, monkeypatch, name, delay_s, is_newest
):
    monkeypatch.setattr(final_weights.CheckpointStore, "jobs", lambda _: ["old"])
    store(tmp_path)
    trainings = own_trainings(tmp_path)
    own = trainings["a-000001"].weights
    entry = SimpleNamespace(job=replace(own.job, spec=replace(own.job.spec, id=name)))
    manifest = SimpleNamespace(written_s=own.written_s + delay_s)
    stored = SimpleNamespace(checkpoint=SimpleNamespace(entry=entry), manifest=manifest)
    assert (newest_training(trainings, [stored]) is not None) == is_newest
