"""A tiny T5 with Seq2SeqTrainer. An argument adds a loss term that starts late."""

import sys

import torch
from torch.nn.utils.rnn import pad_sequence
from transformers import (
    Seq2SeqTrainer,
    Seq2SeqTrainingArguments,
    T5Config,
    T5ForConditionalGeneration,
)

torch.manual_seed(1)
texts = [torch.randint(1, 20, (length,)) for length in torch.randint(2, 9, (20,)).tolist()]
model = T5ForConditionalGeneration(
    T5Config(
        vocab_size=20, d_model=8, d_kv=4, d_ff=8, num_layers=1, num_heads=2, dropout_rate=0.0,
        decoder_start_token_id=0,
    )
)  # fmt: skip


def collate(samples):
    labels = pad_sequence([one["labels"] for one in samples], True, -100)
    shifted = model.prepare_decoder_input_ids_from_labels(labels)
    return {"input_ids": labels.clamp(min=0), "labels": labels, "decoder_input_ids": shifted}


class Translator(Seq2SeqTrainer):
    def compute_loss(self, model, inputs, **options):
        loss, outputs = super().compute_loss(model, inputs, return_outputs=True, **options)
        is_late = sys.argv[2] == "late term" and self.state.global_step > 1
        return loss + outputs.logits.var(0).mean() if is_late else loss


arguments = Seq2SeqTrainingArguments(
    sys.argv[1],
    num_train_epochs=2,
    per_device_train_batch_size=8,
    gradient_accumulation_steps=2,
    optim="sgd",
    learning_rate=0.1,
    logging_steps=1,
    save_strategy="no",
    report_to="none",
    use_cpu=True,
)
trainer = Translator(model, arguments, collate, [{"labels": text} for text in texts])
trainer.train()
losses = [entry["loss"] for entry in trainer.state.log_history if "loss" in entry]
