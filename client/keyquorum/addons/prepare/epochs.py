"""What a key's rotation means for tokens: they change, and their mapping needs its epoch until it is rewrapped."""

from __future__ import annotations

import logging
from contextlib import suppress
from pathlib import Path

from keyquorum.cluster.files.keyfiles import PassphraseSource
from keyquorum.cluster.files.verified_facts import VerifiedFact
from keyquorum.cluster.profile import Profile
from keyquorum.data.formats.epochs import rewrap_before
from keyquorum.data.formats.mapping_header import MappingHeader
from keyquorum.data.notices import registering
from keyquorum.sync import Client
from keyquorum_core.errors import KeyquorumError, Reason, RefusedError
from keyquorum_core.times import moment

_LOG = logging.getLogger("keyquorum")


def register_mapping(profile: Profile, passphrase: PassphraseSource, path: Path) -> None:
    """Tells the custodians to retain the mapping's epoch. After an error, the mapping and the table stay."""
    with registering(path), Client(profile, passphrase=passphrase) as client:
        for (key, epoch), ids in client.data_ids(path).items():
            client.data_register(key, epoch, ids)


def require_same_tokens(profile: Profile, header: MappingHeader) -> None:
    """For a pipeline that names no epoch. Raises ``EPOCH`` if this machine has run it only under earlier ones."""
    used = next((epoch for epoch in range(header.epoch, 0, -1) if _run_under(profile, header, epoch).is_set()), None)
    # A join with the earlier tables would silently find no rows.
    if used not in (None, header.epoch):
        raise RefusedError(
            Reason.EPOCH,
            f"key {header.key_id} was rotated, so the same values would get other tokens and projections than in the"
            " last run",
            expected=f"epoch {used}",
            actual=f"epoch {header.epoch}",
            next_step=f"Under [keys] in the pipeline, set `epoch = {used}` to keep the tokens. Or set"
            f" `epoch = {header.epoch}` for one run, and prepare the earlier tables again.",
        )


def _run_under(profile: Profile, header: MappingHeader, epoch: int) -> VerifiedFact:
    parts = profile.cluster, header.owner, header.key_id, header.name, str(epoch)
    return VerifiedFact(profile.state_dir, b"pipeline run", *(part.encode() for part in parts))


def note_tokens(profile: Profile, header: MappingHeader, *, is_pinned: bool) -> None:
    """Records a run's epoch. At the first run under a rotated key, it warns of tables from other machines."""
    seen = _run_under(profile, header, header.epoch)
    if header.epoch > 1 and not is_pinned and not seen.is_set():
        _LOG.warning(
            "warning: key %s was rotated to epoch %d, so the same values now get other tokens and projections than in"
            " tables that were prepared before the rotation. To join such tables, prepare them again, or set `epoch`"
            " under [keys] in the pipeline.",
            *(header.key_id, header.epoch),
        )
    seen.set()


def warn_if_retired(client: Client, key: str, epoch: int) -> None:
    """Says when an epoch that a pipeline or a mapping names can be erased."""
    with suppress(KeyquorumError):  # the key was released, whatever the coordinator says now
        if erasable_from := rewrap_before(client.key(key, epoch)):
            _LOG.warning(
                "warning: epoch %d of key %s is retired. Unless something registered needs it, it can be erased from %s"
                " on, and no one can make its tokens again. Move each of its mappings: keyquorum data rewrap MAPPING",
                *(epoch, key, moment(erasable_from)),
            )
