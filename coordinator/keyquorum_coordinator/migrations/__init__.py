"""The database's schema versions. The coordinator calls :func:`upgrade` when it starts.

The oldest revision is that of the first release. A database with an unknown revision is refused: it is probably from a
newer coordinator, whose data an older one could lose. Alembic is only imported if there is something to migrate, so
that other restarts are faster and need less memory. On PostgreSQL, coordinators that start at the same time take turns.
"""

from __future__ import annotations

from functools import cache
from pathlib import Path
from typing import Final

from sqlalchemy import Connection, Engine, inspect, text
from sqlalchemy.exc import DBAPIError

from keyquorum_coordinator.storage.engine import lock_key, make_engine, writing
from keyquorum_core.errors import Reason, StateError, UnavailableError

REVISIONS: Final = tuple(sorted(each.name[:4] for each in Path(__file__).parent.glob("versions/**/[0-9]*.py")))
"""All revisions that this version knows, oldest first. A test compares them with the scripts."""
HEAD: Final = REVISIONS[-1]
VERSION_TABLE: Final = "alembic_version"


def revision_of(connection: Connection) -> str | None:
    """None if the database is empty."""
    if not inspect(connection).has_table(VERSION_TABLE):
        return None
    found: str | None = connection.execute(text("SELECT version_num FROM alembic_version")).scalar()
    return found


def current_revision(engine: Engine) -> str | None:
    """The revision of the database. None if it is empty."""
    with engine.connect() as connection:
        return revision_of(connection)


def upgrade(engine: Engine) -> str:
    """Upgrade the schema in one transaction. Returns the revision.

    Raises :class:`StateError` (``STATE``) for an unknown revision, :class:`UnavailableError` (``STORAGE``) if the
    database can't be read or changed.
    """
    try:
        with writing(engine, lock_key("keyquorum coordinator"), patient=True).begin() as connection:
            revision = revision_of(connection)
            if revision is not None:
                _require_known(revision)
            if revision != HEAD:
                _migrate(connection, HEAD)
    except DBAPIError as error:
        raise UnavailableError(
            Reason.STORAGE, "could not open the coordinator's database", actual=str(error.orig)[:200]
        ) from None
    return HEAD


def create(connection: Connection, revision: str) -> None:
    """Give an empty database the tables of this revision. Raises :class:`StateError` (``STATE``) for an unknown one."""
    _require_known(revision)
    _migrate(connection, revision)


@cache
def tables_at(revision: str) -> frozenset[str]:
    """The tables that :func:`create` makes for this revision, apart from Alembic's own. Raises as that function."""
    engine = make_engine("sqlite://")
    try:
        with engine.begin() as connection:
            create(connection, revision)
            return frozenset(inspect(connection).get_table_names()) - {VERSION_TABLE}
    finally:
        engine.dispose()


def _require_known(revision: str) -> None:
    if revision not in REVISIONS:
        raise StateError(
            Reason.STATE,
            "this coordinator does not know the database's revision",
            expected=" or ".join(REVISIONS),
            actual=revision[:64],
            next_step="If a newer coordinator wrote the database, run that version or a later one",
        )


def _migrate(connection: Connection, revision: str) -> None:
    from alembic import command
    from alembic.config import Config

    config = Config()
    config.set_main_option("script_location", "keyquorum_coordinator:migrations")
    config.set_main_option("recursive_version_locations", "true")
    config.attributes["connection"] = connection
    command.upgrade(config, revision)
