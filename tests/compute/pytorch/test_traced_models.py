"""The trace proves the losses of common models. It uses CUDA's operators where there is a GPU."""

from pathlib import Path
from types import SimpleNamespace

import pytest

from greedw_p2p.compute.programs.batches import BatchSlice
from greedw_p2p.compute.programs.generators import ProgramGenerators
from greedw_p2p.compute.programs.observations import LossStructure, TracedBatch
from greedw_p2p.description.program_settings import BatchSlicing, LabelField, LossKind

pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]'")

from greedw_p2p.compute.pytorch.model.loss_trace import traced_loss
from greedw_p2p.compute.pytorch.tensors import torch

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore")]

nn = torch.nn
DEVICE = "cuda" if torch.cuda.is_available() else "cpu"
PROGRAM = SimpleNamespace(directory=Path(__file__).parent, generators=ProgramGenerators())
SIZES = {"hidden_size": 64, "num_hidden_layers": 1, "num_attention_heads": 2}
SIZES |= {"intermediate_size": 64, "vocab_size": 64, "pad_token_id": 0}
GROUPED = {"num_key_value_heads": 1, "head_dim": 32}
MODELS = {
    "llama": ("CausalLM", GROUPED),
    "qwen3": ("CausalLM", GROUPED),
    "gemma3_text": ("CausalLM", GROUPED),
    "mixtral": ("CausalLM", GROUPED),
    "gpt2": ("CausalLM", {}),
    "t5": ("Seq2SeqLM", {"decoder_start_token_id": 0}),
    "bert": ("SequenceClassification", {}),
    "roberta": ("MaskedLM", {}),
    "distilbert": ("SequenceClassification", {}),
    "deberta-v2": ("SequenceClassification", {"relative_attention": True, "pos_att_type": ["c2p"]}),
    "vit": ("ImageClassification", {"image_size": 32}),
    "convnext": ("ImageClassification", {"hidden_sizes": [8] * 4, "depths": [1] * 4}),
}


@pytest.fixture(params=["float32", "autocast"])
def obstacle_of(request):
    def find(compute, batch):
        structure = LossStructure()
        structure.samples = 4
        with torch.autocast(DEVICE, torch.bfloat16, enabled=request.param == "autocast"):
            traced_loss(PROGRAM, compute, TracedBatch(batch, structure))
        return structure.obstacle(LossKind.MEAN)

    return find


@pytest.mark.parametrize("name", MODELS)
def test_model_of_transformers_is_proved(obstacle_of, name):
    transformers = pytest.importorskip("transformers", reason="pip install transformers")
    task, settings = MODELS[name]
    config = transformers.AutoConfig.for_model(name, **SIZES, **settings)
    model = getattr(transformers, f"AutoModelFor{task}").from_config(config).to(DEVICE).train()
    mask = (torch.arange(17) < torch.tensor([[17], [9], [12], [5]])).long()
    ids = torch.randint(3, 64, (4, 17)) * mask
    batch = {"input_ids": ids, "attention_mask": mask}
    if task.startswith("Image"):
        batch = {"pixel_values": torch.rand(4, 3, 32, 32)}
    labels = ids.masked_fill(mask == 0, -100) if task.endswith("LM") else torch.arange(4) % 2
    batch = {key: one.to(DEVICE) for key, one in ({"labels": labels} | batch).items()}
    field = LabelField(0, -100, first_column=int(task == "CausalLM"))
    rows = BatchSlice(batch, 4, range(4), BatchSlicing(field))

    assert obstacle_of(lambda rows: model(**rows.batch).loss, rows) == ""


@pytest.mark.parametrize(
    ("create", "is_proved"),
    [
        (lambda: nn.GRU(64, 8, 2, batch_first=True, dropout=0.1), True),
        (lambda: nn.TransformerEncoderLayer(64, 2, 64, batch_first=True), True),
        (lambda: nn.Conv1d(16, 16, 3, groups=16), True),
        (lambda: nn.Sequential(nn.Linear(64, 64), nn.RMSNorm(64), nn.Dropout()), True),
        (lambda: nn.Sequential(nn.Conv1d(16, 4, 3), nn.GroupNorm(2, 4)), True),
        (lambda: nn.InstanceNorm1d(16, affine=True), True),
        (lambda: nn.BatchNorm1d(16).eval(), True),
        (lambda: nn.BatchNorm1d(16), False),
        (lambda: nn.TransformerEncoderLayer(64, 2, 64), False),
    ],
)
def test_layer_is_proved_unless_it_works_along_the_batch(obstacle_of, create, is_proved):
    layer = create().to(DEVICE)

    def compute(batch):
        found = layer(batch)
        return (found[0] if isinstance(found, tuple) else found).float().square().mean()

    obstacle = obstacle_of(compute, torch.rand(4, 16, 64, device=DEVICE))

    assert (obstacle == "") == is_proved, obstacle
