"""The two steps with age that need the custodians: making a recipient, and opening a file."""

from __future__ import annotations

import asyncio
from typing import Final

from keyquorum.cluster.arguments import Time, unix_time, wrong
from keyquorum.cluster.progress import silent
from keyquorum.cluster.session import ClusterChangedError, Session
from keyquorum.data.formats.epochs import retained_epoch
from keyquorum.data.notices import notify, track
from keyquorum.data.sealed.key_release import open_header, sealing_key_of
from keyquorum.secrets.age.recipient import FILE_TYPE, AgeRecipient, RecipientFile
from keyquorum.secrets.age.stanza import FILE_KEY_BYTES, Stanza
from keyquorum_core.datasets.header import sign_header
from keyquorum_core.job.data_notice import REGISTER

_LONGEST: Final = 366 * 86400


async def make_recipient(
    session: Session, key_id: str, classification: str, export_control: str, until: Time | None
) -> AgeRecipient:
    """See the client's ``age_recipient``."""
    now = session.clock()
    end = None if until is None else unix_time(until, "until", now)
    if end is not None and not now < end <= now + _LONGEST:
        raise wrong("until", "a time in the next 366 days", until)
    owner, newest = await session.unlocked("owner"), await retained_epoch(session, key_id, None)
    await session.check_usable(newest)
    key = await sealing_key_of(session, newest)
    key.require_confirmed()
    labels = classification, export_control
    file = RecipientFile(FILE_TYPE, owner.name, owner.owner_identity, *labels, end or key.not_after, key.encoded)
    # No one asks the custodians while encrypting. So prove now that they open such files.
    await open_stanza(session, await asyncio.to_thread(Stanza.of, bytes(FILE_KEY_BYTES), file, key), new_data=True)
    await session.require_unchanged(key.newest_roster, key_id, key.epoch)
    made = AgeRecipient(key_id, key.epoch, file.not_after, file.payload())
    await notify(session, key_id, key.epoch, REGISTER, [made.id])
    try:
        await session.require_unchanged(key.newest_roster, key_id, key.epoch)  # the notice can bring a later roster
    except ClusterChangedError:
        await track(session, key_id, made.id, (), {key.epoch})
        raise
    return made


async def open_stanza(session: Session, stanza: Stanza, *, new_data: bool = False) -> bytes:
    """The file key, from a quorum. SECRET."""
    owner = await session.unlocked("owner")
    header = await asyncio.to_thread(sign_header, stanza.description, stanza.sealed, owner.identity)
    return (await open_header(session, header, silent, new_data=new_data))[:FILE_KEY_BYTES]
