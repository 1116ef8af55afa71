"""The client's methods for the owner's data."""

from __future__ import annotations

import os
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, overload
from weakref import WeakValueDictionary

from keyquorum.cluster.arguments import Time, wrong
from keyquorum.cluster.closing import opens
from keyquorum.cluster.files.streams import DataSink, DataSource
from keyquorum.cluster.progress import ProgressCallback, silent
from keyquorum.cluster.session import Session
from keyquorum.data import encryption, key_requests
from keyquorum.data.file import DEFAULT_NAME, DataFile
from keyquorum.data.sealed import key_release
from keyquorum_core.datasets.sealing_key import SealingKey
from keyquorum_core.derivation import DerivedKey
from keyquorum_core.errors import MalformedError, Reason

if TYPE_CHECKING:
    from keyquorum.data.keys import DataKey
    from keyquorum.secrets.age.recipient import AgeRecipient
    from keyquorum.secrets.cipher import AsyncCipher


class DataMethods:
    """Keys for the owner's data, and files that are encrypted with them."""

    def __init__(self, session: Session) -> None:
        self._session = session
        self._ciphers: WeakValueDictionary[tuple[str, ...], AsyncCipher] = WeakValueDictionary()

    async def key_export(self, key_id: str) -> SealingKey:
        """Return the verified sealing key of the newest epoch. Its ``encoded`` bytes are the content of a ``.kqpub``
        file.

        Raises ``NO_QUORUM`` unless a commit quorum has signed it, ``UNSUPPORTED`` if the committee is too large, and
        ``KEY_STATE`` if the epoch was destroyed.
        """
        return await key_release.fetch_sealing_key(self._session, key_id)

    async def age_recipient(
        self, key: str, *, classification: str, export_control: str = "", until: Time | None = None
    ) -> AgeRecipient:
        """Create a recipient for age under the newest epoch, and have the custodians retain that epoch.

        The recipient encrypts offline until it expires, even if the epoch is retired. ``until`` sets the expiry, at
        most 366 days from now, and defaults to the expiry of the sealing key. Raises the errors of :meth:`key_export`
        and :meth:`data_register`.
        """
        from keyquorum.secrets.age.key_requests import make_recipient

        return await make_recipient(self._session, key, classification, export_control, until)

    async def age_file_key(self, arguments: Sequence[str], body: bytes) -> bytes | None:
        """Decrypt one stanza of an age file, as the plugin does. Returns None if it is for another cluster or owner."""
        from keyquorum.secrets.age.key_requests import open_stanza
        from keyquorum.secrets.age.stanza import Stanza

        stanza, profile = Stanza.parse(arguments, body), self._session.profile
        if (stanza.description.cluster, stanza.description.owner) != (profile.cluster, profile.principal("owner").name):
            return None
        return await open_stanza(self._session, stanza)

    async def derive_key(
        self,
        purpose: str,
        name: str,
        *,
        key: str,
        classification: str,
        export_control: str = "",
        epoch: int | None = None,
        key_check: bytes | None = None,
        progress: ProgressCallback | None = None,
    ) -> DerivedKey:
        """Derive a key for the owner's own data. ``purpose`` is ``tokenize`` or ``data``.

        The same owner, purpose, name, key and epoch always give the same result. ``epoch`` defaults to the newest epoch
        of ``key``. Store the result's ``epoch`` with the data, because you need it to derive the same key again.

        ``key_check`` is the key check from an earlier call for the same key, which the new result must match. Without
        it, enough custodians must answer to confirm the key, or the call raises :class:`UnavailableError`
        (``NO_QUORUM``). Once a key has been confirmed, the profile's ``state_dir`` records that, and any quorum can
        release it again.

        Without ``key_check``, the call also registers the key, so that it keeps its epoch until you give it up with
        :meth:`data_deregister` and :func:`keyquorum.derived_key_id`. A profile's first call for a key therefore needs a
        commit quorum, and raises the errors of :meth:`data_register`.
        """
        from keyquorum.data.notices import register_key

        ask = partial(
            key_requests.derive,
            self._session,
            purpose,
            name,
            key=key,
            classification=classification,
            export_control=export_control,
            key_check=key_check,
            progress=progress,
        )
        look_up = (
            partial(self._session.key, key)
            if epoch is None
            else partial(self._session.certified, self._session.connection("owner"), key, epoch)
        )
        record, opened = await key_requests.with_epoch(self._session, key, epoch, look_up, ask)
        if key_check is None:
            key_requests.require_confirmed(opened, purpose, record.quorum.ids)
            await register_key(self._session, key, record.epoch, purpose, name)
        return replace(opened.key, epoch=record.epoch)

    @opens
    async def data_key(
        self,
        key: str,
        *,
        classification: str,
        export_control: str = "",
        name: str = DEFAULT_NAME,
        epoch: int | None = None,
        key_check: bytes | None = None,
        progress: ProgressCallback | None = None,
    ) -> DataKey:
        """Return the owner's data key ``name``, which can encrypt or decrypt any number of files.

        Close the key afterwards, or use it in a ``with`` block. Its methods block the calling thread. For a single
        file, use :meth:`encrypt`, :meth:`decrypt` or :meth:`rewrap`, which request the key themselves. ``epoch`` and
        ``key_check`` work as in :meth:`derive_key`, except that an unconfirmed key is returned too (see
        :attr:`DataKey.confirmed`).

        The key is registered before it encrypts anything, so it keeps its epoch until you give it up, as in
        :meth:`derive_key`. Without ``epoch``, this call registers it if it can.

        Raises :class:`StateError` (``KEY_STATE``) if the epoch was destroyed, and :class:`UnavailableError`
        (``NO_QUORUM``) if too few custodians answer.
        """
        from keyquorum.data.formats import keyed

        return await keyed.open_key(
            self._session,
            key,
            classification=classification,
            export_control=export_control,
            name=name,
            epoch=epoch,
            key_check=key_check,
            progress=progress,
            for_caller=True,
        )

    @overload
    async def encrypt(
        self, key: str, source: bytes, *, classification: str, export_control: str = "", name: str | None = None
    ) -> bytes: ...

    @overload
    async def encrypt(
        self,
        key: str,
        source: DataSource,
        sink: DataSink,
        *,
        classification: str,
        export_control: str = "",
        name: str | None = None,
        data_key: bool = False,
        progress: ProgressCallback | None = None,
    ) -> DataFile: ...

    @overload
    async def encrypt(
        self,
        key: str,
        source: DataSource,
        sink: DataSink | None = None,
        *,
        classification: str,
        export_control: str = "",
        name: str | None = None,
        data_key: bool = False,
        progress: ProgressCallback | None = None,
    ) -> DataFile | bytes: ...

    async def encrypt(
        self,
        key: str,
        source: DataSource,
        sink: DataSink | None = None,
        *,
        classification: str,
        export_control: str = "",
        name: str | None = None,
        data_key: bool = False,
        progress: ProgressCallback | None = None,
    ) -> DataFile | bytes:
        """Encrypt ``source`` under the newest epoch of ``key``, and return the ciphertext or write a data set to
        ``sink``.

        Without ``sink``, ``source`` is up to 1 MiB of bytes, and the ciphertext is 77 bytes longer. ``name`` defaults
        to ``secrets``. For many calls, or to add associated data, use a :meth:`cipher`, which does the same and is
        faster.

        With ``sink``, the method writes a data set, which has a header of several KiB. ``name`` defaults to ``files``.
        The data is sealed, which requires a recent endorsement from every custodian. With ``data_key``, it does
        not, but you must keep the original until the returned :attr:`DataFile.confirmed` is true (see
        :meth:`confirm`). Raises the errors of :meth:`data_key` and :meth:`DataKey.encrypt`.

        The data set is then registered, which needs a commit quorum. If that fails, the call raises the errors of
        :meth:`data_register`. The complete data set stays in ``sink``, and you can register it later.
        """
        from keyquorum.data.notices import tracked

        if sink is None:
            if data_key:
                raise wrong("data_key", "False without a sink", data_key, "Give a sink for the data set.")
            plaintext = _in_memory(source)
            return await self._cipher(key, name, classification, export_control).encrypt(plaintext)
        name = DEFAULT_NAME if name is None else name
        about = {"classification": classification, "export_control": export_control, "name": name}
        write = partial(
            encryption.encrypt, self._session, key, source, sink, progress or silent, data_key=data_key, **about
        )
        return await tracked(self._session, write, sink)

    @overload
    async def decrypt(
        self, source: bytes, *, key: str, classification: str, export_control: str = "", name: str | None = None
    ) -> bytes: ...

    @overload
    async def decrypt(
        self, source: DataSource, sink: DataSink, *, progress: ProgressCallback | None = None
    ) -> DataFile: ...

    @overload
    async def decrypt(
        self,
        source: DataSource,
        sink: DataSink | None = None,
        *,
        key: str = "",
        classification: str = "",
        export_control: str = "",
        name: str | None = None,
        progress: ProgressCallback | None = None,
    ) -> DataFile | bytes: ...

    async def decrypt(
        self,
        source: DataSource,
        sink: DataSink | None = None,
        *,
        key: str = "",
        classification: str = "",
        export_control: str = "",
        name: str | None = None,
        progress: ProgressCallback | None = None,
    ) -> DataFile | bytes:
        """Decrypt the output of :meth:`encrypt`, and return the plaintext or write the data set's content to ``sink``.

        Without ``sink``, pass the same ``key``, ``classification``, ``export_control`` and ``name`` as for encryption,
        because the small header does not store them. This form raises the errors of :meth:`Cipher.decrypt`.

        The header of a data set names the key to request. If ``source`` is an open file, it must be seekable. This form
        raises the errors of :meth:`data_key` and :meth:`DataKey.decrypt`.
        """
        if sink is None:
            ciphertext = _in_memory(source)
            if not (key and classification):
                raise MalformedError(
                    Reason.MALFORMED,
                    "decrypting bytes needs the key and the classification that encrypted them",
                    next_step="Add key= and classification=. For a data set, give a sink instead.",
                )
            return await self._cipher(key, name, classification, export_control).decrypt(ciphertext)
        # The caller would believe that the data set was checked against them.
        if key or classification or export_control or name is not None:
            raise MalformedError(
                Reason.MALFORMED,
                "a data set names its own key, labels and name",
                next_step="Leave these arguments out. To decrypt bytes into bytes, leave the sink out instead.",
            )
        return await encryption.decrypt(self._session, source, sink, progress or silent)

    def _cipher(self, key: str, name: str | None, classification: str, export_control: str) -> AsyncCipher:
        """A cipher that keeps no key. Simultaneous calls share it: each would otherwise fill the reserve again."""
        from keyquorum.secrets import cipher, defaults

        name, labels = defaults.DEFAULT_NAME if name is None else name, (classification, export_control)
        made = cipher.AsyncCipher(self._session, key, name, labels, 0, None, cipher.KeyCacheLimit())
        return self._ciphers.setdefault((key, name, *labels), made)

    async def rewrap(
        self, path: str | os.PathLike[str], *, to_epoch: int | None = None, progress: ProgressCallback | None = None
    ) -> DataFile:
        """Move a data set to a later epoch of its key, by default the newest, without re-encrypting the data.

        Do this before the old epoch is destroyed. If the file is already under that epoch, nothing changes. ``path``
        can also be a token mapping from :mod:`keyquorum.prepare`, which is re-encrypted. Raises the errors of
        :meth:`data_key`, :meth:`DataKey.rewrap` and :meth:`data_register`. If only the registration has failed, the
        file is readable, and another call completes the move.
        """
        return await encryption.rewrap(self._session, Path(path), to_epoch, progress or silent)

    async def confirm(self, path: str | os.PathLike[str], *, progress: ProgressCallback | None = None) -> DataFile:
        """Move a data set from an unconfirmed key to the confirmed key of the same epoch.

        If the file is already confirmed, nothing changes. Raises :class:`UnavailableError` (``NO_QUORUM``), naming the
        missing custodians, if the key still cannot be confirmed. Raises :class:`RefusedError` (``KEY_STATE``) if the
        custodians no longer release the unconfirmed key. In that case, encrypt the data again from the original.
        """
        return await encryption.confirm(self._session, Path(path), progress or silent)

    async def data_ids(self, path: str | os.PathLike[str], *, ending: bool = False) -> dict[tuple[str, int], list[str]]:
        """Return the ids of an encrypted file for :meth:`data_register`, by key and epoch.

        With ``ending``, return the ids for :meth:`data_deregister` instead. The whole file is then verified, so that it
        cannot impersonate another file. This can raise ``UNKNOWN_OWNER``, ``ARTIFACT``, and the errors of
        :meth:`decrypt`.
        """
        return await encryption.ids_of(self._session, Path(path), ending=ending)


def _in_memory(source: object) -> bytes:
    if not isinstance(source, bytes | bytearray | memoryview):  # the value may be a secret, so only its type is shown
        raise wrong("source", "bytes, or a sink", type(source), "Call encode() on a text. For a file, give a sink.")
    return bytes(source)
