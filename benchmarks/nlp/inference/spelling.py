"""Find the bytes that each token stands for.

A tokenizer's `decode` cannot tell, since a token may be half a character.
"""

import re
from functools import cache

from benchmarks.nlp.loading.tokenizing import LINE_ENDS, NEWLINE, Encoder

# Byte-level tokenizers write a visible byte as in Latin-1, and the others as the characters from 256 on
INVISIBLE = [byte for byte in range(256) if not chr(byte).isprintable() or chr(byte) == " "]
TO_LATIN_1 = dict(enumerate(INVISIBLE, 256))
SINGLE_BYTE = re.compile(r"<0x([0-9A-F]{2})>")  # SentencePiece's fallback


class Spelling:
    """Maps a tokenizer's tokens to their bytes.

    Args:
        by_lines: Whether each line was tokenized separately.
        is_chat: Whether special tokens are markup, not text.
    """

    def __init__(self, encoder: Encoder, by_lines: bool, is_chat: bool) -> None:
        self._tokenizer = tokenizer = encoder.tokenizer
        self._added = tokenizer.get_added_tokens_decoder()
        self._is_chat = is_chat
        self._is_byte_level = tokenizer.decoder is not None and tokenizer.decoder.decode([NEWLINE]) == "\n"
        self._word = tokenizer.encode("a", add_special_tokens=False).ids
        line_end = encoder.line_end if by_lines else tokenizer.encode("\n", add_special_tokens=False).ids
        self._substitutes = set(line_end).intersection(map(tokenizer.token_to_id, LINE_ENDS))
        self._alone = cache(self._spell)
        adds_space = b"".join(map(self._alone, self._word)).startswith(b" ")
        self._before_added_space = line_end[-1:] if adds_space and (by_lines or self._substitutes) else []

    def __call__(self, previous: int, token: int) -> bytes:
        """Return the bytes of `token`, without a space that the tokenizer has put at the start of a line."""
        return self._alone(token).removeprefix(b" " if previous in self._before_added_space else b"")

    def _spell(self, token: int) -> bytes:
        name = self._tokenizer.id_to_token(token) or ""  # a model may have more outputs than there are tokens
        if token in self._substitutes:
            return b"\n"
        byte = SINGLE_BYTE.fullmatch(name)
        if byte:
            return bytes.fromhex(byte[1])
        added = self._added.get(token)
        if added:
            if added.special and self._is_chat:
                return b""
            space = " " if added.lstrip else ""
            return (space + added.content).encode()
        if self._is_byte_level:
            return name.translate(TO_LATIN_1).encode("latin-1", "replace")
        # At the start of a text, a decoder would drop the space before a word
        return self._tokenizer.decode([*self._word, token]).removeprefix(self._tokenizer.decode(self._word)).encode()
