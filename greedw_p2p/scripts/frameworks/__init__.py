"""The adapters of the training frameworks. Used in both kinds of process."""
