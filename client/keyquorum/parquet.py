"""Keys for Parquet's modular encryption in pyarrow (docs/guides/owner/parquet.md). It needs the package ``pyarrow``."""

from __future__ import annotations

import base64
import binascii
import threading
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final

from keyquorum.cluster.arguments import wrong
from keyquorum.secrets.blocking import Cipher
from keyquorum.sync import Client
from keyquorum_core.errors import MalformedError, Reason, RefusedError
from keyquorum_runtime.extras import MissingExtraError

try:
    import pyarrow as pa
    import pyarrow.parquet.encryption as pe
except ModuleNotFoundError as error:  # programs expect an ImportError here
    raise ModuleNotFoundError(str(MissingExtraError("prepare", __name__, "pyarrow")), name=error.name) from None

__all__ = ["KmsClient", "ParquetKeys"]

_BITS: Final = 256
_ASSOCIATED: Final = b"parquet"


class KmsClient(pe.KmsClient):  # type: ignore[misc]
    """A KMS client that wraps Parquet's keys as small secrets. A master key's identifier is a name in ``ciphers``.

    It wraps only 256-bit keys, and :class:`ParquetKeys` configures pyarrow accordingly.
    """

    def __init__(self, ciphers: Mapping[str, Cipher]) -> None:
        pe.KmsClient.__init__(self)
        self._ciphers = dict(ciphers)

    def _cipher(self, name: str) -> Cipher:
        # A file names its master keys. A hostile one must not choose among the owner's other secrets.
        if name not in self._ciphers:
            raise RefusedError(
                Reason.UNKNOWN_KEY,
                "there is no cipher for this master key",
                expected=", ".join(sorted(self._ciphers)),
                actual=ascii(name[:64]),
            )
        return self._ciphers[name]

    def wrap_key(self, key_bytes: bytes, master_key_identifier: str) -> str:
        """Wrap a key. Raises :class:`MalformedError` if it has fewer than 256 bits, and the errors of
        :meth:`Cipher.encrypt`."""
        if 8 * len(key_bytes) != _BITS:
            raise MalformedError(
                Reason.MALFORMED,
                "Parquet's key is too short",
                expected=f"{_BITS} bits",
                actual=f"{8 * len(key_bytes)} bits",
                next_step=f"Configure data_key_length_bits={_BITS} and double_wrapping=False.",
            )
        return base64.b64encode(self._cipher(master_key_identifier).encrypt(key_bytes, _ASSOCIATED)).decode()

    def unwrap_key(self, wrapped_key: str, master_key_identifier: str) -> bytes:
        """Unwrap a key. Raises the errors of :meth:`Cipher.decrypt`."""
        try:
            ciphertext = base64.b64decode(wrapped_key, validate=True)
        except (binascii.Error, ValueError):
            raise wrong("the wrapped key", "base64", wrapped_key) from None
        return self._cipher(master_key_identifier).decrypt(ciphertext, _ASSOCIATED)


class _ReadingOneFile(KmsClient):
    """pyarrow unwraps a column's key again for each row group. This keeps the keys while the file's properties live."""

    def __init__(self, ciphers: Mapping[str, Cipher]) -> None:
        super().__init__(ciphers)
        self._keys: dict[tuple[str, str], bytes] = {}
        self._turns: dict[tuple[str, str], threading.Lock] = {}

    def unwrap_key(self, wrapped_key: str, master_key_identifier: str) -> bytes:
        which = wrapped_key, master_key_identifier
        with self._turns.setdefault(which, threading.Lock()):  # pyarrow reads in several threads
            if which not in self._keys:
                self._keys[which] = super().unwrap_key(wrapped_key, master_key_identifier)
            return self._keys[which]


def _column(name: object, schema: Any) -> str:
    # pyarrow cuts and trims the names. It would encrypt other columns, and leave this one in plaintext.
    if not isinstance(name, str) or name != name.strip() or any(each in name for each in ",;:"):
        raise wrong("a column", "a name without , ; : and without spaces at its ends", name, "Rename the column.")
    if "." in name and schema is None:
        raise wrong("a column", "a name without a dot, unless the schema is given", name, "Add schema=table.schema.")
    if "." not in name:
        return name
    # Names can have dots, so several fields can have one path.
    nested = {is_nested for each in schema for path, is_nested in _paths(each.name, each.type) if path == name}
    # pyarrow accepts such a name, but then looks for the part before the dot. The column would stay in plaintext.
    if True in nested:
        raise wrong("a list, map or struct", "a name without a dot", name, "Rename the column.")
    if not nested:
        raise wrong("a column", "a path in the schema", name)
    return name


def _paths(path: str, of: Any) -> Iterator[tuple[str, bool]]:
    """Each path that Parquet can give this field or a part of it, and whether it has parts of its own."""
    kind = _stored(of)
    yield path, bool(kind.num_fields)
    if pa.types.is_struct(kind):
        for each in kind:
            yield from _paths(f"{path}.{each.name}", each.type)
    elif pa.types.is_map(kind):
        yield f"{path}.key_value", True
        for usual, each in (("key", kind.key_field), ("value", kind.item_field)):
            for name in {usual, each.name}:
                yield from _paths(f"{path}.key_value.{name}", each.type)
    elif kind.num_fields:
        yield f"{path}.list", True
        for name in {"element", kind.field(0).name}:  # the writer's use_compliant_nested_type chooses
            yield from _paths(f"{path}.list.{name}", kind.field(0).type)


def _stored(kind: Any) -> Any:
    if isinstance(kind, pa.BaseExtensionType):
        return _stored(kind.storage_type)
    return _stored(kind.value_type) if pa.types.is_dictionary(kind) else kind


class ParquetKeys:
    """The properties that pyarrow needs to write and read encrypted files.

    ``classifications`` maps the name of each master key to its classification. ``settings`` are arguments of
    :meth:`Client.cipher`, such as ``reuse``.
    """

    def __init__(self, client: Client, key: str, classifications: Mapping[str, str], **settings: Any) -> None:
        ciphers = {
            name: client.cipher(key, name=name, classification=each, **settings)
            for name, each in classifications.items()
        }
        self._ciphers = ciphers
        self._factory = pe.CryptoFactory(lambda _: KmsClient(ciphers))

    def encryption(
        self, footer_key: str, column_keys: Mapping[str, Sequence[str]] | None = None, *, schema: Any = None
    ) -> Any:
        """Return the ``encryption_properties`` for one file. Without ``column_keys``, the footer's key encrypts all
        columns.

        ``column_keys`` lists the columns for each master key, and any other columns are NOT ENCRYPTED. If a column's
        name contains a dot, also pass the table's ``schema``.
        """
        # The schema of a Parquet file lists only the innermost fields, so a nested column would pass unnoticed.
        if schema is not None and not isinstance(schema, pa.Schema):
            raise wrong("the schema", "a pyarrow.Schema", schema, "Give table.schema, or a file's schema_arrow.")
        for each in (column_keys or {}).values():
            # Its letters would count as the names, and the column itself would stay in plaintext.
            if isinstance(each, str):
                raise wrong("the columns of a master key", "a list of names", each)
        listed = {key: [_column(name, schema) for name in names] for key, names in (column_keys or {}).items()}
        columns = {"column_keys": listed}
        configuration = pe.EncryptionConfiguration(
            footer_key=footer_key,
            data_key_length_bits=_BITS,
            double_wrapping=False,  # its intermediate keys have 128 bits, and pyarrow keeps them for ten minutes
            **(columns if column_keys else {"uniform_encryption": True}),
        )
        return self._factory.file_encryption_properties(pe.KmsConnectionConfig(), configuration)

    def decryption(self) -> Any:
        """Return the ``decryption_properties`` for one file. The key of each column that is read is requested once and
        cached.

        With these properties, pyarrow also reads a file that is NOT ENCRYPTED, without any warning.
        """
        ciphers = self._ciphers
        factory = pe.CryptoFactory(lambda _: _ReadingOneFile(ciphers))
        return factory.file_decryption_properties(pe.KmsConnectionConfig(), pe.DecryptionConfiguration())
