"""``greedw export -o DIR/`` writes a model that ``from_pretrained`` loads with the job's loss."""

import os
import runpy
import subprocess
from pathlib import Path
from typing import Any

import pytest

from greedw_cli.models.export_directory import _staged
from greedw_p2p.errors import CheckpointError
from greedw_p2p.loading.inference.trained import TrainedProgram
from tests.support.programs.trained import Train, json_output
from tests.support.programs.trained import state_dir as state_dir
from tests.support.programs.trained import train as train

from .conftest import MakeProgram, RunCommand
from .rounds import Rounds, spec_of
from .tiny import TINY

torch = pytest.importorskip("torch")
transformers = pytest.importorskip("transformers")
peft = pytest.importorskip("peft")
pytestmark = pytest.mark.slow

HEAD = """
import peft, torch, transformers
from torch import nn
torch.set_num_threads(1)

def tokenizer():
    return transformers.BertTokenizer({"[UNK]": 0, "[CLS]": 1, "[SEP]": 2, "word": 3})

def base(kind=transformers.GPT2LMHeadModel):
    config = transformers.GPT2Config(
        vocab_size=12, n_positions=16, n_embd=8, n_layer=1, n_head=2,
        bos_token_id=0, eos_token_id=0, resid_pdrop=0.0, embd_pdrop=0.0, attn_pdrop=0.0,
    )
    with torch.random.fork_rng():  # like a pretrained model, it does not depend on the job's seed
        torch.manual_seed(0)
        return kind(config)

def rotary():  # from_pretrained computes its frequencies again, in float32
    config = transformers.LlamaConfig(
        vocab_size=12, hidden_size=16, intermediate_size=8, num_hidden_layers=1,
        num_attention_heads=2,
    )
    return transformers.LlamaForCausalLM(config)

def lora(body, **options):
    config = peft.LoraConfig(target_modules=["c_attn"], fan_in_fan_out=True, **options)
    return peft.get_peft_model(body, config)

def changed(model, change):
    change(model)
    return model

class Wrapper(nn.Module):
    def __init__(self, body, head=None):
        super().__init__()
        self.body, self.head = body, head or nn.Identity()
        self.register_buffer("scale", torch.tensor(2.0))
    def forward(self, tokens):
        output = self.body(tokens)
        output.logits = self.head(output.logits) * self.scale
        return output

def data():
    rows = list(torch.randint(6, (40, 6), generator=torch.Generator().manual_seed(1)))
    return rows[:32], rows[32:]

def loss(model, batch):
    logits = model(batch).logits[:, -6:-1].float()
    return nn.functional.cross_entropy(logits.transpose(1, 2), batch[:, 1:])
"""
TOKENIZER = "TOKENIZER = tokenizer()\n"


def source_of(model: str, more: str = TOKENIZER) -> str:
    return f"{HEAD}{more}\ndef model(): return {model}\n"


def held_out_loss(rounds: Rounds, load: str, directory: Path) -> float:
    """Return the loss of the model that the expression ``load`` makes from ``DIR``."""
    program = runpy.run_path(rounds.spec.data_dir)
    model = eval(load, program | {"DIR": str(directory)}).eval()  # noqa: S307
    return program["loss"](model, torch.stack(program["data"]()[1])).item()


@pytest.fixture
def save(make_program: MakeProgram, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> Any:
    """Return a function that trains and saves in this process; it returns greedw's warnings too."""

    def train_and_save(source: str) -> tuple[Rounds, str]:
        rounds = Rounds(spec_of(make_program(source)))
        rounds.step()
        rounds.step()
        capsys.readouterr()
        TrainedProgram(rounds.spec, rounds.state, rounds.number).save_pretrained(tmp_path / "out")
        lines = capsys.readouterr().err.splitlines()
        return rounds, "\n".join(line for line in lines if line.startswith("warning: "))

    return train_and_save


AUTO = "transformers.AutoModelForCausalLM.from_pretrained(DIR)"
ADAPTER = "peft.PeftModel.from_pretrained(base(), DIR)"
P_TUNING = "peft.PromptEncoderConfig(task_type='CAUSAL_LM', num_virtual_tokens=2, encoder_hidden_size=4)"  # fmt: skip  # noqa: E501
SUBMODULE = "warning: the directory holds only the model's submodule body"


@pytest.mark.parametrize(
    ("model", "load", "warnings"),
    [
        ("base()", AUTO, ""),
        ("base().bfloat16()", AUTO, ""),
        ("rotary().bfloat16()", f"{AUTO}.bfloat16()", ""),
        ("lora(base())", ADAPTER, ""),
        ("lora(base().bfloat16())", ADAPTER.replace("base()", "base().bfloat16()"), ""),
        ("lora(base(), modules_to_save=['ln_f'])", ADAPTER, ""),
        (f"peft.get_peft_model(base(), {P_TUNING})", ADAPTER, ""),
        ("Wrapper(base())", f"Wrapper({AUTO})", SUBMODULE),
        ("Wrapper(lora(base()))", f"Wrapper({ADAPTER})", SUBMODULE),
    ],
)
def test_loaded_directory_has_the_jobs_held_out_loss(
    save: Any, tmp_path: Path, model: str, load: str, warnings: str
) -> None:
    rounds, found = save(source_of(model))
    assert found == warnings
    expected = rounds.evaluate().mean_loss
    assert held_out_loss(rounds, load, tmp_path / "out") == pytest.approx(expected, abs=1e-6)
    assert abs(held_out_loss(rounds, model, tmp_path) - expected) > 1e-5, "training had no effect"


OFFSET = """
OFFSET = nn.Parameter(torch.zeros(()))
plain_loss = loss
def loss(model, batch): return plain_loss(model, batch) + (OFFSET - 1) ** 2
def param_groups(model): return [{"params": [*model.parameters(), OFFSET]}]
"""
STATISTICS = "Wrapper(base(), nn.BatchNorm1d(6, affine=False))"
UNFROZEN = "changed(lora(base()), lambda m: m.transformer.ln_f.requires_grad_())"
RANDOM_BASE = "lora(changed(base(), lambda m: m.transformer.wpe.reset_parameters()))"
REPLACED = "changed(base(), lambda m: setattr(m.transformer.h[0].mlp, 'act', nn.Tanh()))"
ADDED = "changed(base(), lambda m: setattr(m.transformer, 'drop', nn.Linear(8, 8)))"


@pytest.mark.parametrize(
    ("model", "more", "message"),
    [
        ("Wrapper(base(), nn.Linear(12, 12))", "", "trained values of head.weight, head.bias$"),
        (STATISTICS, "", "trained values of head.running_mean"),
        (UNFROZEN, "", r"trained values of \S+ln_f.weight"),
        (ADDED, "", "trained values of transformer.drop.weight"),
        ("base()", OFFSET, "trained values of OFFSET$"),
        ("changed(Wrapper(base()), lambda m: m.add_module('b', base()))", "", "several: body, b$"),
        (RANDOM_BASE, "", "not reproduce base_model.model.transformer.wpe.weight,"),
        (REPLACED, "", "not reproduce transformer.h.0.mlp.act,"),
    ],
    ids=[
        "head",
        "statistics",
        "unfrozen base",
        "added layer",
        "loss parameter",
        "two models",
        "random base",
        "replaced layer",
    ],
)
def test_model_that_the_directory_cannot_hold_is_refused(
    save: Any, model: str, more: str, message: str
) -> None:
    with pytest.raises(CheckpointError, match=message):
        save(source_of(model, more))


SUBCLASS = "class Mine(transformers.GPT2LMHeadModel): pass\n"


@pytest.mark.parametrize(
    ("model", "more", "warning"),
    [
        ("base(Mine)", TOKENIZER + SUBCLASS, "Mine.from_pretrained()"),
        ("base()", "", "train_it.py hold none"),
        ("base()", "A, B = tokenizer(), tokenizer()", "train_it.py hold several: A, B"),
    ],
    ids=["own class", "no tokenizer", "two tokenizers"],
)
def test_incomplete_directory_causes_one_warning(
    save: Any, tmp_path: Path, model: str, more: str, warning: str
) -> None:
    [found] = save(source_of(model, more))[1].splitlines()
    assert warning in found
    assert (tmp_path / "out" / "tokenizer.json").exists() == (TOKENIZER in more)


def test_processor_is_saved_although_its_parts_are_variables_too(save: Any, tmp_path: Path) -> None:
    more = (
        "FEATURES = transformers.Wav2Vec2FeatureExtractor(sampling_rate=123)\n"
        "PROCESSOR = transformers.Wav2Vec2Processor(FEATURES, TOKENIZER)\n"
    )
    assert save(source_of("base()", TOKENIZER + more))[1] == ""
    processor = transformers.AutoProcessor.from_pretrained(tmp_path / "out")
    assert processor.feature_extractor.sampling_rate == 123


def test_command_writes_a_model_with_tied_weights_and_its_tokenizer(
    train: Train, state_dir: Path, tmp_path: Path, run_greedw: RunCommand
) -> None:
    rounds, output = train(source_of("base().bfloat16()")), tmp_path / "tuned.v2"
    answer = json_output(
        run_greedw("export", "--state-dir", state_dir, "-o", f"{output}/", "--json")
    )
    assert answer["output"] == str(output)
    assert "transformer.wte.weight" in answer["arrays"]
    assert "lm_head.weight" not in answer["arrays"]
    model = transformers.AutoModelForCausalLM.from_pretrained(output)
    assert model.dtype == torch.bfloat16
    assert model.lm_head.weight is model.transformer.wte.weight
    assert held_out_loss(rounds, AUTO, output) == pytest.approx(rounds.evaluate().mean_loss)
    assert transformers.AutoTokenizer.from_pretrained(output)("word").input_ids == [1, 3, 2]


def test_refused_export_changes_no_file(
    train: Train, state_dir: Path, tmp_path: Path, run_greedw: RunCommand
) -> None:
    train(TINY)
    outputs = tmp_path / "outputs"
    (outputs / "empty").mkdir(parents=True)
    (outputs / "notes").write_text("mine")
    for name, options, code, message in [
        ("", (), 2, "already contains 'empty'"),
        ("notes/", (), 2, "Not a directory"),
        ("new", (), 2, "or with / for a directory"),
        ("missing/new/", (), 2, "does not exist"),
        ("new/", ("--optimizer-state",), 2, "holds no optimizer state"),
        ("new/", (), 6, "trains numpy arrays"),
        ("empty", (), 6, "trains numpy arrays"),
    ]:
        done = run_greedw("export", "--state-dir", state_dir, "-o", f"{outputs}/{name}", *options)
        assert done.returncode == code, done.stderr
        assert message in " ".join(done.stderr.replace("│", "").split())
    assert sorted(outputs.rglob("*")) == [outputs / "empty", outputs / "notes"]
    assert (outputs / "notes").read_text() == "mine"
    assert "export a .safetensors or .npz file instead" in done.stderr
    assert run_greedw("export", "--state-dir", state_dir, "-o", outputs / "a.npz").returncode == 0


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can act as another user")
def test_root_owns_the_files_that_another_user_wrote(tmp_path: Path) -> None:
    with _staged(tmp_path / "out") as descriptor:
        command = ["touch", f"/proc/self/fd/{descriptor}/weights"]
        subprocess.run(command, pass_fds=[descriptor], user=65534, check=True)
    assert (tmp_path / "out" / "weights").stat().st_uid == 0


@pytest.mark.parametrize("exists", [False, True])
def test_files_appear_only_if_the_output_is_still_empty(tmp_path: Path, exists: bool) -> None:
    def write(output: Path, *, is_disturbed: bool) -> None:
        if exists:
            output.mkdir()
        with _staged(output) as descriptor:
            os.mkdir("adapter", dir_fd=descriptor)
            Path(f"/proc/self/fd/{descriptor}/adapter/weights").write_text("new")
            if is_disturbed:
                output.mkdir(exist_ok=True)
                (output / "adapter").write_text("mine")

    write(tmp_path / "a", is_disturbed=False)
    with pytest.raises(CheckpointError, match="not empty"):
        write(tmp_path / "b", is_disturbed=True)
    write(tmp_path / "c", is_disturbed=False)  # the remedy is a new directory
    files = (path for path in tmp_path.rglob("*") if path.is_file())
    found = {str(path.relative_to(tmp_path)): path.read_text() for path in files}
    assert found == {"a/adapter/weights": "new", "b/adapter": "mine", "c/adapter/weights": "new"}
    assert not list(tmp_path.rglob(".*"))
