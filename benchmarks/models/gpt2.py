"""Full fine-tuning of GPT-2 (124 million parameters) on sums, for ``large_models.py gpt2``."""

import torch
from transformers import AutoModelForCausalLM, AutoTokenizer, get_linear_schedule_with_warmup

NAME = "openai-community/gpt2"


def model():
    return AutoModelForCausalLM.from_pretrained(NAME)


def data():
    texts = [f"Q: {a} plus {b}? A: {a + b}." for a in range(10, 40) for b in range(10, 40)]
    tokens = AutoTokenizer.from_pretrained(NAME)(texts, return_tensors="pt").input_ids
    tokens = tokens[torch.randperm(len(tokens))]
    return tokens[16:], tokens[:16]


def loss(model, batch):
    return model(batch, labels=batch).loss


def optimizer(model, steps):
    adamw = torch.optim.AdamW(model.parameters(), lr=5e-5, fused=True)
    return adamw, get_linear_schedule_with_warmup(adamw, 5, steps)
