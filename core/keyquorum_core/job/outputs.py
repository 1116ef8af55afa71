"""The manifest's option ``outputs``: the paths that become data sets, and the keys to seal them to."""

from __future__ import annotations

import base64
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Annotated, Final

from keyquorum_core.encoding.names import KEY_ID
from keyquorum_core.encoding.record_fields import FieldKind, binary, check_members, sequence, table, text
from keyquorum_core.encoding.strict_json import Fields
from keyquorum_core.errors import MalformedError, Reason

MAX_OUTPUTS: Final = 8
_MAX_KEYS: Final = 128
_KEY: Final = binary(2048)
_PART: Final = r"(?!\.\.?(?:/|$))[A-Za-z0-9_.][A-Za-z0-9._=+-]{0,63}"
_PATH: Final = replace(text(f"{_PART}(?:/{_PART}){{0,7}}"), words="relative paths, such as model or runs/best")
_NAME: Final = replace(text(KEY_ID), words="names of data sets")


def _read_keys(members: Fields, name: str) -> tuple[object, ...]:
    return tuple(_KEY.read(Fields({name: key}, "outputs"), name) for key in members.list(name, max_items=_MAX_KEYS))


_KEYS: Final[FieldKind] = replace(
    sequence(_KEY, _MAX_KEYS, 1), read=_read_keys, write=lambda keys: [base64.b64encode(key).decode() for key in keys]
)
_PATHS: Final = table(_NAME, _PATH, MAX_OUTPUTS)


def check_output_paths(paths: Mapping[str, str]) -> None:
    """Raises :class:`MalformedError` unless each name has a path of its own inside the job's folder."""
    if not paths or not _PATHS.fits(dict(paths)):
        raise MalformedError(Reason.MALFORMED, "bad outputs", expected=_PATHS.words, actual=ascii(dict(paths))[:200])
    for name, path in paths.items():
        for other_name, other_path in paths.items():
            if name != other_name and f"{path}/".startswith(f"{other_path}/"):
                raise MalformedError(Reason.MALFORMED, f"the paths of the outputs {other_name} and {name} overlap")


@dataclass(frozen=True, slots=True)
class OutputRequest:
    """``paths`` has the path of each output by its data set's name. ``keys`` are the public keys of the confirmed
    sealing key of the job's epoch."""

    paths: Annotated[Mapping[str, str], _PATHS] = field(hash=False)
    keys: Annotated[tuple[bytes, ...], _KEYS] = field(repr=False)

    def __post_init__(self) -> None:
        check_members(self, "outputs")
        check_output_paths(self.paths)
