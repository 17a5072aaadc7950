"""Labeled texts, tokenization and word vectors."""
