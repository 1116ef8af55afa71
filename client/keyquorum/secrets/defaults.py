"""The defaults of a cipher. The clients name them without loading the cipher."""

from typing import Final

DEFAULT_NAME: Final = "secrets"
