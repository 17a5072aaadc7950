"""The checks of private names and releases, with the installed libraries and with imitations."""

import platform
import subprocess
import sys
from importlib import import_module
from pathlib import Path
from types import ModuleType, SimpleNamespace

import pytest

from greedw_p2p.compute import patches
from greedw_p2p.compute.program_errors import ProgramError
from greedw_p2p.scripts.libraries import library_checks
from greedw_p2p.scripts.libraries.library_checks import LibraryCheck
from greedw_p2p.scripts.libraries.private_names import (
    LIBRARIES,
    PRIVATE_NAMES,
    TESTED_RELEASES,
    RunKind,
)
from tests.ranks.comparison import needs
from tests.scripts.conftest import WAIT_S

TRAINER_METHODS = (
    "_load_from_checkpoint", "_load_scaler", "_maybe_log_save_evaluate", "_save_scaler",
)  # fmt: skip


def marked(*packages):
    def mark_all(test):
        for mark in needs(*packages):
            test = mark(test)
        return test

    return mark_all


@pytest.fixture
def imitate(monkeypatch):
    """Hide the real libraries, and return a function that adds a module to ``sys.modules``."""
    for name in [name for name in sys.modules if name.partition(".")[0] in LIBRARIES]:
        monkeypatch.delitem(sys.modules, name)
    monkeypatch.setattr(sys, "meta_path", list(sys.meta_path))

    def add(name, **attributes):
        module = ModuleType(name)
        vars(module).update(attributes)
        monkeypatch.setitem(sys.modules, name, module)
        return module

    yield add
    for name in [name for name in sys.modules if name.partition(".")[0] in LIBRARIES]:
        del sys.modules[name]


def imitate_transformers(imitate, version, methods=TRAINER_METHODS):
    imitate("transformers", __version__=version)
    imitate("transformers.modeling_utils", _get_device_map=print, caching_allocator_warmup=print)
    imitate("transformers.trainer", Trainer=type("Trainer", (), dict.fromkeys(methods)))


def object_of(module, class_name, **attributes):
    """Return an instance of a script's subclass of a library's class."""
    base = type(class_name, (), {"__module__": module})
    return type("Own", (base,), attributes)()


def test_missing_name_gives_the_library_version_name_machine_and_command(imitate):
    imitate_transformers(imitate, "9.1.0", TRAINER_METHODS[1:])
    with pytest.raises(ProgramError) as caught:
        LibraryCheck(RunKind.TRAINER, "gpu-7").check_imported()

    assert str(caught.value) == (
        "transformers 9.1.0 on gpu-7 lacks transformers.trainer.Trainer._load_from_checkpoint, "
        "which greedw needs"
    )
    assert "pip" in caught.value.hint
    assert caught.value.hint.endswith(f" transformers=={TESTED_RELEASES['transformers']}")


@pytest.mark.parametrize("kind", [RunKind.PLAIN_LOOP, RunKind.LIGHTNING, RunKind.RANKS])
def test_old_framework_is_accepted_if_the_script_does_not_train_with_it(imitate, kind):
    imitate_transformers(imitate, "4.40.0", methods=())
    del sys.modules["transformers.modeling_utils"]._get_device_map
    LibraryCheck(kind).check_imported()

    with pytest.raises(ProgramError, match=r"4\.40\.0 on .* is not supported: .* 4\.57 or newer"):
        LibraryCheck(RunKind.TRAINER).check_imported()


@pytest.mark.parametrize("version", ["4.57.0", "4.57.1", "5.0.0rc1", "5.27.1+own", ""])
def test_supported_release_gives_neither_an_error_nor_a_note(imitate, version):
    imitate_transformers(imitate, version)
    check = LibraryCheck(RunKind.TRAINER)
    check.check_imported()
    assert check.notes() == []


def test_newer_release_gives_one_note_for_all_its_packages(imitate):
    for package in "lightning", "lightning_fabric", "pytorch_lightning":
        imitate(package, __version__="10.0.0.dev0")
    imitate("torch", __version__=f"{LIBRARIES['torch'].tested}+cu130")
    imitate("trl", __version__="99.0")  # ranks use none of its names

    (note,) = LibraryCheck(RunKind.RANKS).notes()
    assert note.startswith(f"Lightning 10.0.0 is newer than {TESTED_RELEASES['lightning']}, ")


@pytest.mark.parametrize(
    ("version", "attributes", "missing"),
    [
        ("0.28.0", ["_stored_metrics"], ""),
        ("0.28.0", ["_metrics"], "DPOTrainer._stored_metrics"),
        ("0.29.0", ["_metrics", "_total_train_tokens"], ""),
        ("0.29.0", ["_stored_metrics", "_total_train_tokens"], "DPOTrainer._metrics"),
    ],
)
def test_scripts_object_needs_the_attributes_of_its_release(imitate, version, attributes, missing):
    imitate("trl", __version__=version)
    trainer = object_of("trl.trainer.dpo_trainer", "DPOTrainer", **dict.fromkeys(attributes))
    unrelated = object_of("__main__", "DPOTrainer")
    errors = []
    LibraryCheck(RunKind.TRAINER, "a", errors.append).check_objects(unrelated, trainer, None)

    expected = [f"TRL {version} on a lacks {missing}, which greedw needs"] if missing else []
    assert list(map(str, errors)) == expected


def install_accelerate(directory, state):
    (directory / "accelerate").mkdir()
    (directory / "accelerate/__init__.py").write_text("__version__ = '99.0.0'")
    if state is not None:
        (directory / "accelerate/state.py").write_text(state)


@pytest.mark.usefixtures("imitate")
def test_module_is_checked_at_its_import_and_not_imported_earlier(tmp_path, monkeypatch):
    install_accelerate(tmp_path, "class PartialState: ...")
    monkeypatch.syspath_prepend(tmp_path)
    notes = []
    LibraryCheck(RunKind.RANKS).check_at_import(notes.append)
    assert not LIBRARIES.keys() & sys.modules.keys()

    import_module("accelerate")
    assert "accelerate.state" not in sys.modules
    assert [note[:26] for note in notes] == ["Accelerate 99.0.0 is newer"]
    with pytest.raises(ProgramError, match=r"accelerate\.state\.PartialState\._prepare_backend"):
        import_module("accelerate.state")


@pytest.mark.usefixtures("imitate")
def test_moved_module_is_reported_although_its_hook_never_runs(tmp_path, monkeypatch):
    install_accelerate(tmp_path, None)
    monkeypatch.syspath_prepend(tmp_path)
    LibraryCheck(RunKind.RANKS).check_at_import()
    with pytest.raises(ProgramError, match=r"lacks accelerate\.state\."):
        import_module("accelerate")


def test_scripts_own_module_with_the_name_of_a_library_is_accepted(imitate):
    imitate("lightning")
    LibraryCheck(RunKind.RANKS).check_imported()


def test_failed_patch_of_a_name_without_a_row_gives_the_librarys_release(imitate):
    imitate_transformers(imitate, "9.1.0")
    trainer = object_of("transformers.trainer", "Trainer")
    check = LibraryCheck(RunKind.TRAINER, "a")

    with pytest.raises(ProgramError, match=r"9\.1\.0 on a lacks log"), check.checking_patches():
        patches.replace(trainer, "log", print)


def test_function_without_a_used_parameter_counts_as_missing():
    (row,) = (row for row in PRIVATE_NAMES if row.parameters)

    def has_path(function):
        c10d = SimpleNamespace(_new_process_group_helper=function)
        torch = SimpleNamespace(distributed=SimpleNamespace(distributed_c10d=c10d))
        return library_checks._has_path(torch, row)

    assert has_path(lambda backend, device_id, global_ranks_in_group, store, more: None)
    assert not has_path(lambda backend, global_ranks_in_group, store: None)


# -- the installed libraries ----------------------------------------------------------------------


@pytest.mark.boundary
@marked("accelerate", "lightning", "pytorch_lightning", "transformers", "trl")
def test_every_row_exists_in_the_installed_libraries(tmp_path):
    command = sys.executable, Path(__file__).with_name("installed_names.py")
    done = subprocess.run(
        command, cwd=tmp_path, capture_output=True, text=True, timeout=WAIT_S, check=False
    )
    assert done.returncode == 0, done.stderr


@marked("torch")
def test_check_draws_no_random_numbers_and_ignores_the_scripts_defaults():
    torch = import_module("torch")
    before = torch.get_rng_state()
    with torch.device("meta"), torch.no_grad():
        LibraryCheck(RunKind.PLAIN_LOOP).check_imported()
    assert torch.get_rng_state().equal(before)


@marked("torch")
def test_attribute_of_a_cheap_instance_is_checked(monkeypatch):
    module = import_module("torch").nn.Module
    construct = module.__init__

    def construct_renamed(self):
        construct(self)
        vars(self)["_transient"] = vars(self).pop("_non_persistent_buffers_set")

    monkeypatch.setattr(module, "__init__", construct_renamed)
    with pytest.raises(ProgramError, match=r"lacks Module\._non_persistent_buffers_set, which"):
        LibraryCheck(RunKind.PLAIN_LOOP).check_imported()


# -- real daemons ---------------------------------------------------------------------------------

TWO_TRAININGS = """
import os, greedw, torch
{change}
for _ in range(2):
    model, loader = torch.nn.Linear(1, 1), torch.utils.data.DataLoader(torch.ones(8, 1), 4)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    list(greedw.train(model, loader, optimizer, lambda m, b: m(b).square().mean(), epochs=1))
"""

LACKING_RANK = """
import accelerate, torch
torch.distributed.init_process_group("gloo")
if torch.distributed.get_rank() == 1:
    import accelerate.state
torch.distributed.barrier()
"""


@pytest.fixture
def run(greedw, pair, project):
    return lambda *words: greedw("run", "--state-dir", pair.first.state_dir, *words, limit_s=WAIT_S)


def words_of(done):
    return " ".join(done.err.split())


@marked("torch")
@pytest.mark.usefixtures("fork_scripts")
def test_script_gets_one_note_on_a_newer_release_and_an_error_for_a_missing_name(run):
    Path("train.py").write_text(TWO_TRAININGS.format(change="torch.__version__ = '99.0.0'"))
    done = run("--together", "train.py")
    assert (done.code, words_of(done).count("note: PyTorch 99.0.0 is newer")) == (0, 1), done

    removal = "del torch.nn.modules.batchnorm._NormBase"
    error = f"on {platform.node()} lacks torch.nn.modules.batchnorm._NormBase, which greedw needs"
    on_members = f"if 'GREEDW_MEMBER' in os.environ: {removal}"
    for change, options in (removal, []), (removal, ["--together"]), (on_members, ["--together"]):
        Path("train.py").write_text(TWO_TRAININGS.format(change=change))
        done = run(*options, "train.py")
        assert (done.code, "Traceback" in done.err) == (1 if options else 0, False), done
        assert error in words_of(done)
        assert f"torch=={TESTED_RELEASES['torch']}" in done.err


@marked("torch")
def test_ranks_get_one_note_on_a_newer_release_and_an_error_for_a_missing_name(run):
    install_accelerate(Path.cwd(), "class PartialState: ...")
    Path("train.py").write_text(LACKING_RANK)
    done = run("--ranks", 2, "train.py")

    assert (done.code, words_of(done).count("note: Accelerate 99.0.0 is newer")) == (1, 1), done
    error = "Accelerate 99.0.0 on b lacks accelerate.state.PartialState._prepare_backend"
    assert error in words_of(done)
    assert f"accelerate=={TESTED_RELEASES['accelerate']}" in done.err
