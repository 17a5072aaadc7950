"""A command as one printable line for a shell, without its credentials.

``secrets`` has the name of the variable for each known credential. Those that
``secret_values.py`` finds in the command count too.
"""

from collections.abc import Mapping, Sequence

from greedw_p2p.compute.program_errors import shell_word
from greedw_p2p.compute.shipping.secret_values import MASK, command_secrets, pattern_of


def masked_line(words: Sequence[str], secrets: Mapping[str, str]) -> str:
    """Return the line for a display."""
    pattern = pattern_of({*command_secrets(words), *secrets})
    return " ".join(shell_word(pattern.sub(MASK, word)) for word in words)


def runnable_line(words: Sequence[str], secrets: Mapping[str, str]) -> str:
    """Return a line that takes each credential from a variable, and fails if that is not set."""
    names = {**command_secrets(words), **secrets}
    pattern = pattern_of(names)

    def quoted(word: str) -> str:
        parts = filter(None, pattern.split(word))
        texts = (f'"${{{names[one]}:?}}"' if one in names else shell_word(one) for one in parts)
        return "".join(texts) or "''"

    return " ".join(map(quoted, words))
