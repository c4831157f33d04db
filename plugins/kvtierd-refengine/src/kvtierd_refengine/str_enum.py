"""``enum.StrEnum`` for Python 3.10, which MemCache's interpreter may be."""

import enum


class StrEnum(str, enum.Enum):
    """A member is its value, also in messages."""

    def __str__(self) -> str:
        return str(self.value)
