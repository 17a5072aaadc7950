"""SmolLM2 learns to define nouns, with Trainer and LoRA. It downloads 270 MB."""

import transformers as hf
from definitions import entries
from peft import LoraConfig, get_peft_model

NAME = "HuggingFaceTB/SmolLM2-135M-Instruct"

hf.set_seed(1)
tokenizer = hf.AutoTokenizer.from_pretrained(NAME)
texts = [f"{noun}: {text}\n" for _category, noun, text in entries()]
samples = [tokenizer(text, truncation=True, max_length=32) for text in texts]
model = hf.AutoModelForCausalLM.from_pretrained(NAME, dtype="float32")
trainer = hf.Trainer(
    get_peft_model(model, LoraConfig(task_type="CAUSAL_LM")),
    hf.TrainingArguments(
        "dictionary",
        num_train_epochs=1,
        per_device_train_batch_size=12,
        learning_rate=5e-4,
        logging_steps=10,
        dataloader_pin_memory=False,
    ),
    data_collator=hf.DataCollatorForLanguageModeling(tokenizer, mlm=False),
    train_dataset=samples[120:],
    eval_dataset=samples[:120],
)
trainer.train()
print(f"held-out loss: {trainer.evaluate()['eval_loss']:.3f}")
trainer.save_model()
