"""Finds the stored data set that ``NAME`` or ``NAME@N`` means. Call each function inside a transaction.

All versions of a name are rows with that name, and only the ledger numbers them. So a restore or a rebuild of the
database cannot change a number. Clients have a quorum confirm each answer.
"""

from __future__ import annotations

from sqlalchemy import select
from sqlalchemy.orm import Session

from keyquorum_coordinator.data.tables import DataSetRow
from keyquorum_coordinator.ledger.authority import TopicTable
from keyquorum_coordinator.storage.change_table import ChangeRow
from keyquorum_coordinator.storage.index.tables import TopicRow
from keyquorum_coordinator.storage.plain_sql import within
from keyquorum_core.changes.owners import MAX_LISTED, VERSIONS_SINCE, DataSetValue, data_set_topic, removed_version
from keyquorum_core.changes.topics import ROSTER, UPGRADED, Topic
from keyquorum_core.datasets.header import DataSetDescription, DataSetHeader
from keyquorum_core.datasets.reference import DataReference
from keyquorum_core.encoding.names import SHA256_HEX
from keyquorum_core.errors import Reason, RefusedError, StateError


def resolve(owner: str, reference: str, session: Session) -> str:
    """The digest that an owner's reference means, or the empty string. That data set need not be stored.

    A name without versions in the ledger means its latest upload. A removed version is found until its ciphertext is
    deleted, so that its removal can be repeated."""
    # A member could give its data set the digest of another one as its name.
    if SHA256_HEX.fullmatch(reference):
        return reference
    name, version = DataReference.parse(reference)
    stored = digests_named(owner, name, session)
    if len(stored) == 1 and not version:
        return stored[0]
    numbers = _numbers(stored, session)
    if version and version not in numbers:
        for digest in set(stored).difference(numbers.values()):
            if _was_removed(digest, version, session):
                return digest
    if not numbers:
        return stored[-1] if stored and version <= 1 else ""
    return numbers.get(version or max(numbers), "")


def digests_named(owner: str, name: str, session: Session) -> list[str]:
    """The stored versions and unfinished uploads with this name, the oldest first."""
    query = select(DataSetRow.digest).filter_by(owner=owner, name=name)
    return list(session.scalars(query.order_by(DataSetRow.created_at, DataSetRow.digest)))


def number_of(header: DataSetHeader, session: Session) -> int:
    """The data set's version, or 0 if the ledger does not list it."""
    value = _value(header.description, session)
    listed = None if value is None else value.find(header.digest)
    return 0 if listed is None else listed.version


def reference_to(digest: str, session: Session) -> str:
    """``NAME`` for the newest version, ``NAME@N`` for an earlier one, and the empty string if it is not stored."""
    row = session.execute(select(DataSetRow.owner, DataSetRow.name).filter_by(digest=digest)).first()
    if row is None:
        return ""
    stored = digests_named(row.owner, row.name, session)
    numbers = _numbers(stored, session) if len(stored) > 1 else {}
    version = next((number for number, listed in numbers.items() if listed == digest and number < max(numbers)), 0)
    return str(DataReference(row.name, version))


def require_room(header: DataSetHeader, session: Session, *, new_version: bool) -> None:
    """Check that this data set may be stored under its name. Raises ``EXISTS``, ``UNSUPPORTED`` and ``QUOTA``."""
    about = header.description
    others = [digest for digest in digests_named(about.owner, about.name, session) if digest != header.digest]
    if not others:
        return
    ledger = TopicTable(within(session))
    roster = ledger.roster if _has_content(ROSTER, session) else None
    if new_version and roster is not None:
        roster.require_at_least(VERSIONS_SINCE, f"a second version of {about.name}")
    if roster is None or not roster.is_at_least(VERSIONS_SINCE):
        raise _taken(header, others[-1], session, f"first run `keyquorum data remove {about.name}`")
    numbers = _numbers(others, session)
    if header.digest in numbers.values():  # its owner repairs a version that the store has lost
        return
    if numbers and not new_version:
        remedy = "add --new-version (new_version=True in Python), which keeps the earlier versions"
        raise _taken(header, numbers[max(numbers)], session, remedy)
    if len(numbers) >= MAX_LISTED:
        step = f"Remove some with `keyquorum data remove {about.name}@N`."
        raise RefusedError(Reason.QUOTA, f"{about.name} has too many versions", expected=MAX_LISTED, next_step=step)
    # A data set of release 0.2 has its name without an entry, and so has one whose entry a restored ledger has lost.
    may_be_unlisted = ledger.newest(UPGRADED) is not None or not new_version
    complete = session.scalar(select(DataSetRow.digest).where(DataSetRow.digest.in_(others), DataSetRow.complete))
    if complete is not None and may_be_unlisted and not numbers and _value(about, session) is None:
        remedy = f"run `keyquorum data push {complete}` to make that one version 1, and then add --new-version"
        raise _taken(header, complete, session, remedy)


def _taken(header: DataSetHeader, holder: str, session: Session, remedy: str) -> StateError:
    about = header.description
    # The advice to remove the data set with this name would delete the one that its owner now uses.
    if session.get(DataSetRow, header.digest) is not None:
        return StateError(
            Reason.EXISTS,
            f"this data set is stored only under its digest, because another one has the name {about.name}",
            actual=holder,
            next_step=f"To keep it, run `keyquorum data pull {header.digest} FILE` and `keyquorum data rewrap FILE`."
            f" Then delete the stored copy with `keyquorum data remove {header.digest}`.",
        )
    message = f"{about.owner} has another data set named {about.name}"
    return StateError(Reason.EXISTS, message, actual=holder, next_step=f"Use another name, or {remedy}.")


def _was_removed(digest: str, version: int, session: Session) -> bool:
    header = session.scalar(select(DataSetRow.header).filter_by(digest=digest))
    if header is None:
        return False
    about = DataSetHeader.open(header).description
    mark = removed_version(about.owner_identity, about.owner, about.name, version)
    return mark.read(TopicTable(within(session)).newest(mark)) == digest


def _has_content(topic: Topic, session: Session) -> bool:
    """A damaged database can lack a change's content. That must not make data sets unreadable."""
    query = select(TopicRow.tag).join(ChangeRow, ChangeRow.content_sha256 == TopicRow.content_sha256)
    return session.scalar(query.where(TopicRow.tag == topic.tag)) is not None


def _numbers(stored: list[str], session: Session) -> dict[int, str]:
    """The digest of each version of these data sets' name. After a transfer, several identities can have some."""
    numbers: dict[int, str] = {}
    for digest in reversed(stored):
        if digest in numbers.values():
            continue
        header = session.execute(select(DataSetRow.header).filter_by(digest=digest)).scalar_one_or_none()
        value = None if header is None else _value(DataSetHeader.open(header).description, session)
        if value is not None:
            numbers = {listed.version: listed.digest for listed in value.versions} | numbers
    return numbers


def _value(about: DataSetDescription, session: Session) -> DataSetValue | None:
    topic = data_set_topic(about.owner_identity, about.owner, about.name)
    entry = TopicTable(within(session)).newest(topic) if _has_content(topic, session) else None
    return None if entry is None else DataSetValue.of(entry.content)
