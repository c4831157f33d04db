"""Chooses the length of a proof's prompts: long enough for a hit, and within the engine's limit. No I/O."""

from typing import Final

MIN_LENGTH: Final = 200
MAX_GROWN_LENGTH: Final = 200_000  # two blocks of 16,384 tokens
CHARACTERS_PER_TOKEN: Final = 6  # English text has about 4, so a prompt of this length usually fills a block
FITTING_SHARE: Final = 0.9  # of the engine's limit, for a length that is estimated
SPECIAL_TOKENS: Final = 8  # what a tokenizer may add to a prompt, whose characters take at most a token each


class PromptLength:
    """A length that is given does not grow."""

    def __init__(self, given_characters: int | None, first_characters: int, block_tokens: int) -> None:
        self.characters = given_characters or max(first_characters, block_tokens * CHARACTERS_PER_TOKEN)
        self._max_characters = given_characters or MAX_GROWN_LENGTH
        self._characters_per_token = 1.0

    def note_tokens(self, prompt_tokens: int | None) -> None:
        """Takes the tokens that the engine has counted in a prompt of this length."""
        self._characters_per_token = self.characters / (prompt_tokens or self.characters)

    def double(self) -> bool:
        """Returns false if it may not grow any more."""
        if 2 * self.characters > self._max_characters:
            return False
        self.characters *= 2
        return True

    def shorten(self, room_tokens: int) -> bool:
        """Makes it fit so many tokens, for good. Returns false if that leaves too little, or it did fit."""
        room_tokens -= SPECIAL_TOKENS
        characters = max(room_tokens, int(FITTING_SHARE * room_tokens * self._characters_per_token))
        # If this estimate from a shorter prompt is refused too, a character is taken for a token, which always fits.
        self._characters_per_token = 1.0
        if not MIN_LENGTH <= characters < self.characters:
            return False
        self.characters = characters
        self._max_characters = characters
        return True
