"""DistilBERT, fine-tuned with LoRA to predict the category of a definition."""

import torch
from definitions import definitions
from peft import LoraConfig, get_peft_model
from transformers import AutoModelForSequenceClassification, AutoTokenizer

NAME = "distilbert/distilbert-base-uncased"
TEXTS = definitions()
KINDS = sorted({kind for kind, _ in TEXTS})


def model():
    body = AutoModelForSequenceClassification.from_pretrained(NAME, num_labels=len(KINDS))
    return get_peft_model(body, LoraConfig(task_type="SEQ_CLS", target_modules=["q_lin", "v_lin"]))


def data():
    return TEXTS[1200:], TEXTS[:1200]


def collate(samples):
    kinds, texts = zip(*samples)
    batch = AutoTokenizer.from_pretrained(NAME)(list(texts), padding=True, return_tensors="pt")
    batch["labels"] = torch.tensor([KINDS.index(kind) for kind in kinds])
    return batch


def loss(model, batch):
    return model(**batch).loss


def correct(model, batch):
    return (model(**batch).logits.argmax(1) == batch["labels"]).sum()
