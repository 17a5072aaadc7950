"""LoRA on SmolLM2-1.7B, for GPUs with 12 GB. It learns to explain nouns, and downloads 3.4 GB."""

import argparse

import transformers as hf
from definitions import entries
from peft import LoraConfig, get_peft_model

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-1.7B-Instruct")
parser.add_argument("--dtype", default="bfloat16", help="float32 is faster on most CPUs")
parser.add_argument("--batch", type=int, default=8, help="a step has eight such batches")
parser.add_argument("--steps", type=int, default=550)
options = parser.parse_args()


def conversations():
    for category, noun, text in entries():
        for question, answer in (
            (f"What does the noun '{noun}' mean?", text),
            (f"Which noun means '{text}'?", noun),
            (f"What is the category of '{noun}', which means '{text}'?", category),
        ):
            yield [{"role": "user", "content": question}, {"role": "assistant", "content": answer}]


hf.set_seed(1)
tokenizer = hf.AutoTokenizer.from_pretrained(options.model)
texts = tokenizer.apply_chat_template(list(conversations()), tokenize=False)
tokens = tokenizer(texts, add_special_tokens=False, truncation=True, max_length=96)["input_ids"]
samples = [{"input_ids": ids, "labels": ids} for ids in tokens]
model = hf.AutoModelForCausalLM.from_pretrained(options.model, dtype=options.dtype)
trainer = hf.Trainer(
    get_peft_model(model, LoraConfig(task_type="CAUSAL_LM", target_modules="all-linear")),
    hf.TrainingArguments(
        "assistant",
        max_steps=options.steps,
        per_device_train_batch_size=options.batch,
        # Machines exchange one gradient per step, so accumulation reduces their traffic.
        gradient_accumulation_steps=8,
        learning_rate=5e-4,
        logging_steps=10,
        dataloader_pin_memory=False,
    ),
    data_collator=hf.DataCollatorForSeq2Seq(tokenizer),
    train_dataset=samples[48:],
    eval_dataset=samples[:48],
)
trainer.train()
print(f"held-out loss: {trainer.evaluate()['eval_loss']:.4f}")
trainer.save_model()
