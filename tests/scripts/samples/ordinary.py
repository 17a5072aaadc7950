"""ordinary.py DIRECTORY NAME: trainings that evaluate and save as most do, and change nothing."""

import sys

import torch
from torch import nn

OUT, NAME = sys.argv[1:3]
torch.manual_seed(1)
WORDS = ["pad", "end", *"abcdefghijkl"]
LENGTHS = torch.randint(2, 12, (48,)).tolist()
TEXTS = [" ".join(WORDS[2 + (n + length) % 12] for n in range(length)) + " " for length in LENGTHS]
SIZES = {
    "vocab_size": len(WORDS),
    "hidden_size": 16,
    "intermediate_size": 16,
    "num_attention_heads": 2,
    "num_hidden_layers": 1,
}
OPTIONS = {
    "num_train_epochs": 2,
    "per_device_train_batch_size": 8,
    "logging_steps": 2,
    "eval_strategy": "steps",
    "eval_steps": 4,
    "save_steps": 4,
    "save_total_limit": 1,
    "load_best_model_at_end": True,
    "disable_tqdm": True,
    "report_to": "none",
    "use_cpu": True,
    "bf16": False,
}


def tokenizer():
    import transformers  # noqa: PLC0415
    from tokenizers import Tokenizer, models, pre_tokenizers  # noqa: PLC0415

    backend = Tokenizer(models.WordLevel({word: n for n, word in enumerate(WORDS)}, "pad"))
    backend.pre_tokenizer = pre_tokenizers.Whitespace()
    return transformers.PreTrainedTokenizerFast(
        tokenizer_object=backend,
        pad_token=WORDS[0],
        eos_token=WORDS[1],
        model_input_names=["input_ids", "attention_mask"],
    )


def splits(**columns):
    from datasets import Dataset  # noqa: PLC0415

    data = Dataset.from_dict(columns)
    return {"train_dataset": data, "eval_dataset": data.select(range(8))}


def language_model():
    import transformers as t  # noqa: PLC0415

    t.LlamaForCausalLM(t.LlamaConfig(**SIZES)).save_pretrained(f"{OUT}/base")
    return t.AutoModelForCausalLM.from_pretrained(f"{OUT}/base")


def classification():
    import transformers as t  # noqa: PLC0415

    words = tokenizer()
    t.Trainer(
        t.BertForSequenceClassification(t.BertConfig(**SIZES)),
        t.TrainingArguments(OUT, **OPTIONS, gradient_accumulation_steps=2, eval_on_start=True),
        **splits(**words(TEXTS), label=[length % 2 for length in LENGTHS]),
        processing_class=words,
        compute_metrics=lambda found: {"mean": found.predictions.mean()},
        callbacks=[t.EarlyStoppingCallback(10)],
    ).train()


def translation():
    import transformers as t  # noqa: PLC0415

    words, sizes = tokenizer(), {"d_model": 8, "d_kv": 4, "d_ff": 8, "num_layers": 1}
    config = t.T5Config(vocab_size=len(WORDS), decoder_start_token_id=0, num_heads=2, **sizes)
    t.Seq2SeqTrainer(
        model := t.T5ForConditionalGeneration(config),
        t.Seq2SeqTrainingArguments(
            OUT, **OPTIONS, predict_with_generate=True, label_smoothing_factor=0.1
        ),
        t.DataCollatorForSeq2Seq(words, model),
        **splits(**words(TEXTS), labels=words(TEXTS).input_ids),
        processing_class=words,
        compute_metrics=lambda found: {"mean": found.predictions.mean()},
    ).train()


def instruction():
    import peft  # noqa: PLC0415
    import transformers as t  # noqa: PLC0415
    import trl  # noqa: PLC0415

    class Generation(t.TrainerCallback):
        def on_evaluate(self, *_, model, processing_class, **__):
            model.generate(**processing_class("a b", return_tensors="pt"), max_new_tokens=2)

    trl.SFTTrainer(
        language_model(),
        trl.SFTConfig(OUT, **OPTIONS, neftune_noise_alpha=1.0, gradient_checkpointing=True),
        **splits(text=TEXTS),
        processing_class=tokenizer(),
        peft_config=peft.LoraConfig(r=2, task_type="CAUSAL_LM"),
        callbacks=[Generation()],
    ).train()


def preference():
    import peft  # noqa: PLC0415
    import trl  # noqa: PLC0415

    trl.DPOTrainer(
        language_model(),
        args=trl.DPOConfig(OUT, **OPTIONS),
        **splits(prompt=TEXTS, chosen=TEXTS[::-1], rejected=TEXTS),
        processing_class=tokenizer(),
        peft_config=peft.LoraConfig(r=2, task_type="CAUSAL_LM"),
    ).train()


def embedding():
    import sentence_transformers as st  # noqa: PLC0415
    import transformers as t  # noqa: PLC0415
    from sentence_transformers.sentence_transformer import evaluation, losses  # noqa: PLC0415

    t.BertModel(t.BertConfig(**SIZES)).save_pretrained(f"{OUT}/base")
    tokenizer().save_pretrained(f"{OUT}/base")
    st.SentenceTransformerTrainer(
        model := st.SentenceTransformer(f"{OUT}/base", device="cpu"),
        st.SentenceTransformerTrainingArguments(OUT, **OPTIONS),
        **splits(anchor=TEXTS, positive=[text[:3] for text in TEXTS]),
        loss=losses.MultipleNegativesRankingLoss(model),
        evaluator=evaluation.EmbeddingSimilarityEvaluator(TEXTS, TEXTS[::-1], LENGTHS),
    ).train()


def lightning():
    import lightning.pytorch as pl  # noqa: PLC0415
    import torchmetrics  # noqa: PLC0415

    points = torch.randn(48, 2, 4)
    data = torch.utils.data.TensorDataset(points, (points[:, 0, 0] > 0).long())

    class Data(pl.LightningDataModule):
        def train_dataloader(self):
            return torch.utils.data.DataLoader(data, 8, shuffle=True)

        def val_dataloader(self):
            self.validations = getattr(self, "validations", 0) + 1
            return torch.utils.data.DataLoader(data, 8)

    class Task(pl.LightningModule):
        def __init__(self, smoothing=0.1):
            super().__init__()
            self.save_hyperparameters()
            self.memory, self.norm = nn.LSTM(4, 4, batch_first=True), nn.BatchNorm1d(4)
            self.head = nn.Sequential(nn.Dropout(0.1), nn.utils.spectral_norm(nn.Linear(4, 2)))
            self.accuracy = torchmetrics.Accuracy("multiclass", num_classes=2)
            self.held_out_accuracy = self.accuracy.clone()
            self.outputs, self.best, self.batches = [], 0.0, 0

        def forward(self, x):
            return self.head(self.norm(self.memory(x)[0][:, -1]))

        def training_step(self, batch):
            logits, smoothing = self(batch[0]), self.hparams.smoothing
            self.accuracy(logits, batch[1])
            self.log("accuracy", self.accuracy, prog_bar=True)
            return nn.functional.cross_entropy(logits, batch[1], label_smoothing=smoothing)

        def on_train_batch_end(self, *_):
            self.batches += 1

        def validation_step(self, batch):
            self.outputs.append(logits := self(batch[0]))
            self.held_out_accuracy(logits, batch[1])
            self.log("held-out", self.held_out_accuracy)

        def on_validation_epoch_end(self):
            self.best = max(self.best, torch.cat(self.outputs).mean().item())

        def optimizer_step(self, _epoch, _index, optimizer, closure):
            optimizer.step(closure=closure)

        def optimizer_zero_grad(self, _epoch, _index, optimizer):
            optimizer.zero_grad(set_to_none=True)

        def configure_optimizers(self):
            optimizer = torch.optim.AdamW(self.parameters())
            return [optimizer], [torch.optim.lr_scheduler.StepLR(optimizer, 1)]

    callbacks = pl.callbacks
    pl.Trainer(
        default_root_dir=OUT,
        accelerator="cpu",
        max_epochs=2,
        gradient_clip_val=1.0,
        log_every_n_steps=2,
        callbacks=[callbacks.EarlyStopping("held-out"), callbacks.LearningRateMonitor()],
    ).fit(Task(), Data())


globals()[NAME]()
