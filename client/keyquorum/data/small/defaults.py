"""The defaults of a cipher. The clients name them without loading the cipher."""

from typing import Final

__all__ = ["DEFAULT_NAME", "DEFAULT_STOCK"]

DEFAULT_NAME: Final = "secrets"
DEFAULT_STOCK: Final = 32
