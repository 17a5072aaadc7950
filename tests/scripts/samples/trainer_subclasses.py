"""TRL's SFTTrainer, or the trainer of sentence-transformers, on tiny models that it creates."""

import sys

import torch
import transformers
from datasets import Dataset
from points import finish, has
from tokenizers import Tokenizer, models, pre_tokenizers

transformers.set_seed(1)
words = ["pad", "end", *"abcdefghijkl"]
lengths = torch.randint(2, 12, (48,)).tolist()
texts = [" ".join(words[2 + (n + length) % 12] for n in range(length)) for length in lengths]
backend = Tokenizer(models.WordLevel({word: n for n, word in enumerate(words)}, "pad"))
backend.pre_tokenizer = pre_tokenizers.Whitespace()
options = {
    "num_train_epochs": 2,
    "per_device_train_batch_size": 8,
    "gradient_accumulation_steps": 2,
    "learning_rate": 0.01,
    "logging_steps": 2,
    "save_strategy": "no",
    "disable_tqdm": True,
    "report_to": "none",
    "use_cpu": True,
    "bf16": False,
}


def half_attention(module, query, *args, **kwargs):
    """Like FlashAttention, this needs autocast if the weights have float32."""
    if query.dtype == torch.float32 and not torch.is_autocast_enabled("cpu"):
        raise RuntimeError("this kernel supports only float16 and bfloat16")
    return transformers.AttentionInterface()["sdpa"](module, query, *args, **kwargs)


if has("--trl"):
    from trl import SFTConfig, SFTTrainer

    if has("--packing"):
        options |= {"packing": True, "max_length": 16, "gradient_accumulation_steps": 1}
    sizes = {"hidden_size": 16, "intermediate_size": 16, "num_attention_heads": 2}
    config = transformers.LlamaConfig(vocab_size=len(words), num_hidden_layers=1, **sizes)
    if has("--half-attention"):
        transformers.AttentionInterface.register("half", half_attention)
        config._attn_implementation = "half"
        options |= {"bf16": True, "optim": "sgd"}
    trainer = SFTTrainer(
        transformers.LlamaForCausalLM(config),
        SFTConfig(sys.argv[1], **options),
        train_dataset=Dataset.from_dict({"text": [f"{text} " for text in texts]}),
        processing_class=transformers.PreTrainedTokenizerFast(
            tokenizer_object=backend, pad_token=words[0], eos_token=words[1]
        ),
    )
else:
    import sentence_transformers as st

    model = st.SentenceTransformer(
        modules=[st.sentence_transformer.modules.StaticEmbedding(backend, embedding_dim=8)],
        device="cpu",
    )
    trainer = st.SentenceTransformerTrainer(
        model,
        st.SentenceTransformerTrainingArguments(sys.argv[1], **options),
        Dataset.from_dict({"anchor": texts, "positive": [text[:3] for text in texts]}),
        loss=st.sentence_transformer.losses.MultipleNegativesRankingLoss(model, scale=2.0),
    )

trainer.remove_callback(transformers.PrinterCallback)
trainer.train()
for logs in trainer.state.log_history[:-1]:
    print(*(f"{name} {value:.6f}" for name, value in sorted(logs.items())))
finish(trainer.model, trainer.optimizer)
