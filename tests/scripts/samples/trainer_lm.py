"""A small language model with transformers.Trainer, on sequences of unequal length."""

import sys

import torch
from points import finish, has
from transformers import (
    EarlyStoppingCallback,
    LlamaConfig,
    LlamaForCausalLM,
    Trainer,
    TrainerCallback,
    TrainingArguments,
    set_seed,
)

set_seed(1)
texts = [
    (torch.arange(length) * length % 20 + 1) for length in torch.randint(3, 20, (90,)).tolist()
]


def collate(samples):
    padded = torch.nn.utils.rnn.pad_sequence([one["input_ids"] for one in samples], True)
    return {"input_ids": padded, "labels": padded.masked_fill(padded == 0, -100)}


class Progress(TrainerCallback):
    def on_log(self, args, state, control, logs, **_):
        names = "loss", "grad_norm", "eval_loss", "learning_rate"
        print(state.global_step, *(f"{name} {logs[name]:.6f}" for name in names if name in logs))

    def on_pre_optimizer_step(self, *_, model, **__):
        if has("--change-gradient") and model.lm_head.weight.grad is not None:
            model.lm_head.weight.grad *= 3


sizes = {"hidden_size": 16, "intermediate_size": 16, "num_attention_heads": 2}
trainer = Trainer(
    LlamaForCausalLM(LlamaConfig(vocab_size=21, num_hidden_layers=1, **sizes)),
    TrainingArguments(
        sys.argv[1],
        num_train_epochs=4,
        per_device_train_batch_size=8,
        gradient_accumulation_steps=2,
        learning_rate=0.01,
        warmup_steps=2,
        weight_decay=0.1,
        logging_steps=1,
        eval_strategy="steps",
        eval_steps=4,
        save_steps=4,
        load_best_model_at_end=True,
        disable_tqdm=True,
        use_cpu=True,
    ),
    collate,
    [{"input_ids": text} for text in texts[:70]],
    [{"input_ids": text} for text in texts[70:]],
    callbacks=[Progress(), EarlyStoppingCallback(3, 100.0)],
)
trainer.remove_callback(sys.modules["transformers.trainer_callback"].PrinterCallback)
trainer.train(resume_from_checkpoint=f"{sys.argv[1]}/checkpoint-8" if has("--resume") else None)
trainer.save_model()
finish(trainer.model, trainer.optimizer)
