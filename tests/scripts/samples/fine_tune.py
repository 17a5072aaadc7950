"""fine_tune.py DIRECTORY OPTION...: a language model with Trainer, on the machine's own device."""

import json
import os
import sys
from pathlib import Path

import torch
from torch.optim.optimizer import register_optimizer_step_post_hook
from transformers import (
    AttentionInterface,
    AttentionMaskInterface,
    AutoModelForCausalLM,
    AutoTokenizer,
    LlamaConfig,
    Trainer,
    TrainerCallback,
    TrainingArguments,
    set_seed,
)
from transformers.models.llama.modeling_llama import eager_attention_forward

OUT, OPTIONS = Path(sys.argv[1]), set(sys.argv[2:])
PRETRAINED = "HuggingFaceTB/SmolLM2-135M-Instruct"
set_seed(1)
if "pretrained" in OPTIONS:
    from pydoc_data.topics import topics

    model = AutoModelForCausalLM.from_pretrained(PRETRAINED, dtype=torch.float32)
    tokenizer, tokens = (
        AutoTokenizer.from_pretrained(PRETRAINED),
        40 if "kernels" in OPTIONS else 200,
    )
    pages = [" ".join(text.split()[:300]) for _, text in sorted(topics.items()) if len(text) > 1500]
    texts = [torch.tensor(tokenizer(page)["input_ids"]) for page in pages[:34]]
else:
    width, layers = (256, 4) if "wide" in OPTIONS else (16, 1)
    config = LlamaConfig(
        vocab_size=21,
        hidden_size=width,
        intermediate_size=2 * width,
        num_attention_heads=2,
        num_hidden_layers=layers,
        attention_dropout=0.3 * ("dropout" in OPTIONS),
    )
    dtype = torch.bfloat16 if "bfloat16-weights" in OPTIONS else torch.float32
    model, tokens = AutoModelForCausalLM.from_config(config, dtype=dtype), 8
    texts = [torch.arange(tokens) * number % 20 + 1 for number in range(66)]


def attend(module, query, *args, **kwargs):
    """Imitate a GPU, whose kernel and rounding depend on the shape."""
    kernel = eager_attention_forward if len(query) > 2 else AttentionInterface()["sdpa"]
    return kernel(module, query, *args, **kwargs)


if "kernels" in OPTIONS:
    AttentionInterface.register("by_shape", attend)
    AttentionMaskInterface.register("by_shape", AttentionMaskInterface()["eager"])
    model.set_attn_implementation("by_shape")
if "lora" in OPTIONS:
    from peft import LoraConfig, get_peft_model

    model = get_peft_model(model, LoraConfig(r=8, task_type="CAUSAL_LM"))
if "bfloat16-adapters" in OPTIONS:  # as TRL does for QLoRA
    for adapter in (one for one in model.parameters() if one.requires_grad):
        adapter.data = adapter.data.bfloat16()
data = [{"input_ids": text[: tokens - n % 4 * tokens // 8]} for n, text in enumerate(texts)]


def collate(samples):
    padded = torch.nn.utils.rnn.pad_sequence([one["input_ids"] for one in samples], True)
    return {"input_ids": padded, "labels": padded.masked_fill(padded == 0, -100)}


class SmallLossTrainer(Trainer):
    """Its float16 gradients underflow without loss scaling, as those of a real model do."""

    def compute_loss(self, model, inputs, return_outputs=False, num_items_in_batch=None):
        assert not torch.is_autocast_enabled(self.args.device.type), "only forward() has autocast"
        assert hasattr(model, "_orig_mod") or return_outputs or "compile" not in OPTIONS
        found = super().compute_loss(model, inputs, return_outputs, num_items_in_batch)
        return found if return_outputs else found * 1e-5


class Hooks(TrainerCallback):
    def on_pre_optimizer_step(self, _arguments, state, *_, **__):
        if "change-gradient" in OPTIONS or ("late-change" in OPTIONS and state.global_step == 1):
            for parameter in [one for one in model.parameters() if one.grad is not None][::3]:
                parameter.grad *= 0.5

    def on_step_begin(self, _arguments, state, *_, **__):
        if "late-decay" in OPTIONS and state.global_step == 3:
            model.lm_head.weight.data.mul_(0.5)


def check_paging(optimizer, *_):
    """Check that the large moments are paged, and that no other paged buffers exist."""
    if "GREEDW_MEMBER" in os.environ:
        large = [state for one, state in optimizer.state.items() if one.numel() >= 1e5]
        moments = {state[name] for state in large for name in ("state1", "state2")}
        assert moments
        assert moments == set(optimizer.page_mng.paged_tensors)


is_pretrained = "pretrained" in OPTIONS
batch, accumulate = (1, 4) if is_pretrained else (2, 2) if "wide" in OPTIONS else (8, 2)
if "kernels" in OPTIONS:
    batch, accumulate = 4, 1
if paged := next((one for one in OPTIONS if one.startswith("paged_")), None):
    register_optimizer_step_post_hook(check_paging)
period = 1 if is_pretrained else 2
arguments = TrainingArguments(
    str(OUT),
    max_steps=2 * period,
    per_device_train_batch_size=batch,
    per_device_eval_batch_size=1,
    gradient_accumulation_steps=accumulate,
    learning_rate=1e-3 if OPTIONS & {"pretrained", "wide"} else 1e-2,
    optim=paged or TrainingArguments.optim,
    fp16="float16" in OPTIONS,
    bf16="bfloat16" in OPTIONS,
    use_cpu="use-cpu" in OPTIONS,
    torch_compile_backend="aot_eager" if "compile" in OPTIONS else None,
    logging_steps=1,
    eval_strategy="steps",
    eval_steps=period,
    save_steps=period,
    disable_tqdm=True,
    report_to="none",
)
assert arguments.n_gpu == 1 or "count-gpus" not in OPTIONS
kind = Trainer if is_pretrained else SmallLossTrainer
trainer = kind(model, arguments, collate, data[2:], data[:2], callbacks=[Hooks()])
trainer.train(resume_from_checkpoint=str(OUT / "checkpoint-2") if "resume" in OPTIONS else None)
log = {
    f"{name} {entry['step']}": entry[name]
    for entry in trainer.state.log_history
    for name in entry.keys() & {"loss", "grad_norm", "eval_loss"}
}
(OUT / "log.json").write_text(json.dumps(log, sort_keys=True))
