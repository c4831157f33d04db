"""kvtierd's plugin for SGLang. It does not import SGLang."""

from typing import Final

__version__: Final = "0.8.0"
