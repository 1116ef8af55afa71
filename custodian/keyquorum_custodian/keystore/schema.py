"""The keystore's tables, and the migrations for files of older releases.

``PRAGMA user_version`` is the number of migrations that ran. A file with a newer version is refused. Columns named
``sealed`` hold AES-256-GCM ciphertext (see :mod:`keyquorum_custodian.keystore.database`). Everyone who has the file can
read all other columns.
"""

from __future__ import annotations

import sqlite3

from keyquorum_core.errors import Reason, StateError, UnavailableError

_V1 = """
CREATE TABLE meta (
    name  TEXT PRIMARY KEY,
    value BLOB NOT NULL
) STRICT, WITHOUT ROWID;

-- The custodian's own private keys.
CREATE TABLE secrets (
    name   TEXT PRIMARY KEY,
    sealed BLOB NOT NULL
) STRICT, WITHOUT ROWID;

-- Every roster that this custodian accepted. A certificate is checked against the roster that it names.
CREATE TABLE rosters (
    digest  TEXT PRIMARY KEY,
    version INTEGER NOT NULL,
    payload BLOB NOT NULL
) STRICT, WITHOUT ROWID;

-- The digest of each step's request is stored with the answer, so that a repeated request gets the same answer.
CREATE TABLE ceremonies (
    ceremony_id     TEXT PRIMARY KEY,
    key_id          TEXT NOT NULL,
    epoch           INTEGER NOT NULL,
    state           TEXT NOT NULL CHECK (state IN ('proposed', 'delivered', 'confirmed', 'active', 'cancelled')),
    cancelled_from  TEXT,
    plan            BLOB NOT NULL,
    proposal        BLOB NOT NULL,
    deliver_request BLOB,
    commitments     BLOB,
    confirm_request BLOB,
    confirmation    BLOB,
    updated_at      INTEGER NOT NULL
) STRICT, WITHOUT ROWID;

-- An epoch of a key can have at most one ceremony that is not cancelled.
CREATE UNIQUE INDEX one_live_ceremony ON ceremonies (key_id, epoch) WHERE state <> 'cancelled';

-- This custodian's own random parts. They are deleted in the step deliver.
CREATE TABLE parts (
    ceremony_id TEXT NOT NULL,
    idx         INTEGER NOT NULL,
    sealed      BLOB NOT NULL,
    PRIMARY KEY (ceremony_id, idx)
) STRICT, WITHOUT ROWID;

CREATE TABLE seeds (
    ceremony_id TEXT NOT NULL,
    idx         INTEGER NOT NULL,
    sealed      BLOB NOT NULL,
    PRIMARY KEY (ceremony_id, idx)
) STRICT, WITHOUT ROWID;

-- Epochs with a complete certificate. Releases use only these.
CREATE TABLE epochs (
    key_id       TEXT NOT NULL,
    epoch        INTEGER NOT NULL,
    ceremony_id  TEXT NOT NULL UNIQUE,
    certificate  BLOB NOT NULL,
    activated_at INTEGER NOT NULL,
    PRIMARY KEY (key_id, epoch)
) STRICT, WITHOUT ROWID;

-- One row for each ledger leaf that this custodian answered with a share.
CREATE TABLE releases (
    number      INTEGER PRIMARY KEY,
    leaf_hash   BLOB NOT NULL UNIQUE,
    leaf        BLOB NOT NULL,
    owner       TEXT NOT NULL,
    released_at INTEGER NOT NULL,
    window      INTEGER NOT NULL,
    development INTEGER NOT NULL CHECK (development IN (0, 1))
) STRICT;

-- Accepted appraisals, so that evidence is not verified again until its appraisal expires, even after a restart.
CREATE TABLE appraisals (
    evidence_digest  BLOB NOT NULL,
    reference_digest BLOB NOT NULL,
    expires_at       INTEGER NOT NULL,
    sealed           BLOB NOT NULL,
    PRIMARY KEY (evidence_digest, reference_digest)
) STRICT, WITHOUT ROWID;
"""

_V2 = """
-- The last accepted operator document of each kind. Older documents are refused.
CREATE TABLE bulletins (
    kind        TEXT PRIMARY KEY,
    version     INTEGER NOT NULL,
    digest      TEXT NOT NULL,
    envelope    BLOB NOT NULL,
    accepted_at INTEGER NOT NULL
) STRICT, WITHOUT ROWID;
"""

_V3 = """
-- The policy that decided about each release: the digest of its bundle, its version, and the digest of the decision.
ALTER TABLE releases ADD COLUMN policy_sha256 TEXT NOT NULL DEFAULT '';
ALTER TABLE releases ADD COLUMN policy_version INTEGER NOT NULL DEFAULT 0;
ALTER TABLE releases ADD COLUMN decision_sha256 TEXT NOT NULL DEFAULT '';
"""

_V4 = """
-- Older rows are indexed by the digest of an unsigned file, and are useless now. New evidence replaces them.
DROP TABLE appraisals;
CREATE TABLE appraisals (
    evidence_digest BLOB NOT NULL,
    context         BLOB NOT NULL,
    expires_at      INTEGER NOT NULL,
    sealed          BLOB NOT NULL,
    PRIMARY KEY (evidence_digest, context)
) STRICT, WITHOUT ROWID;

-- The state of each TPM in the last accepted quote, by attestation key.
CREATE TABLE tpm_states (
    ak     TEXT PRIMARY KEY,
    sealed BLOB NOT NULL
) STRICT, WITHOUT ROWID;
"""

_V5 = """
-- The newest accepted checkpoint of each log. The next accepted checkpoint must extend it.
CREATE TABLE ledgers (
    log         TEXT PRIMARY KEY,
    size        INTEGER NOT NULL,
    root        BLOB NOT NULL,
    note        BLOB NOT NULL,
    accepted_at INTEGER NOT NULL
) STRICT, WITHOUT ROWID;

-- Proof that the log forked or that this file was rolled back: two signed checkpoints that contradict each other.
-- Rows are never deleted. This custodian releases nothing while a row has no cleared_at.
CREATE TABLE ledger_alarms (
    number     INTEGER PRIMARY KEY,
    kind       TEXT NOT NULL CHECK (kind IN ('fork', 'rollback')),
    evidence   BLOB NOT NULL UNIQUE,
    known      BLOB NOT NULL,
    shown      BLOB NOT NULL,
    raised_at  INTEGER NOT NULL,
    cleared_at INTEGER,
    why        TEXT
) STRICT;
"""

_V6 = """
-- Ceremonies of all kinds, and each step's answer with the digest of its request. Unfinished ceremonies of an earlier
-- release are dropped, because their rules have changed. Epochs are kept.
DROP TABLE ceremonies;
DELETE FROM parts;
DELETE FROM seeds WHERE ceremony_id NOT IN (SELECT ceremony_id FROM epochs);
CREATE TABLE ceremonies (
    ceremony_id    TEXT PRIMARY KEY,
    kind           TEXT NOT NULL CHECK (kind IN ('generate', 'rotate', 'repair', 'replace', 'destroy')),
    key_id         TEXT NOT NULL,
    epoch          INTEGER NOT NULL,
    state          TEXT NOT NULL CHECK (state IN ('pending', 'proposed', 'delivered', 'confirmed', 'active', 'given',
                                                  'restored', 'erased', 'destroyed', 'cancelled')),
    cancelled_from TEXT,
    plan           BLOB NOT NULL,
    signers        TEXT NOT NULL,
    cause          TEXT NOT NULL,
    updated_at     INTEGER NOT NULL
) STRICT, WITHOUT ROWID;

-- An epoch of a key can have at most one generate or rotate ceremony that is not cancelled.
CREATE UNIQUE INDEX one_live_ceremony ON ceremonies (key_id, epoch)
    WHERE state <> 'cancelled' AND kind IN ('generate', 'rotate');

CREATE TABLE ceremony_steps (
    ceremony_id TEXT NOT NULL,
    step        TEXT NOT NULL,
    request     BLOB NOT NULL,
    answer      BLOB NOT NULL,
    PRIMARY KEY (ceremony_id, step)
) STRICT, WITHOUT ROWID;

ALTER TABLE epochs ADD COLUMN state TEXT NOT NULL DEFAULT 'active' CHECK (state IN ('active', 'retired', 'destroyed'));
ALTER TABLE epochs ADD COLUMN retired_at INTEGER;
ALTER TABLE epochs ADD COLUMN ended_at INTEGER;

-- The requests to this custodian's own operator, with the decisions.
CREATE TABLE approvals (
    request_id   TEXT PRIMARY KEY,
    kind         TEXT NOT NULL,
    subject      TEXT NOT NULL,
    asked_by     TEXT NOT NULL,
    difference   TEXT NOT NULL,
    requested_at INTEGER NOT NULL,
    decision     TEXT NOT NULL DEFAULT '' CHECK (decision IN ('', 'approved', 'rejected')),
    decided_at   INTEGER
) STRICT, WITHOUT ROWID;

-- Signed statements that were found to be wrong, with the blobs that they name: evidence against the signers.
CREATE TABLE accusations (
    ceremony_id TEXT NOT NULL,
    custodian   TEXT NOT NULL,
    what        TEXT NOT NULL,
    statement   BLOB NOT NULL,
    sealed      BLOB NOT NULL,
    found_at    INTEGER NOT NULL,
    PRIMARY KEY (ceremony_id, custodian)
) STRICT, WITHOUT ROWID;
"""

_V7 = """
-- Appraisals now include the time of the evidence. Evidence with an older appraisal is verified again.
DELETE FROM appraisals;

-- The leases under which workers hold keys of jobs, each with the last appraisal of the worker.
CREATE TABLE leases (
    job_id           TEXT NOT NULL,
    recipient_sha256 TEXT NOT NULL,
    key_id           TEXT NOT NULL,
    epoch            INTEGER NOT NULL,
    granted_at       INTEGER NOT NULL,
    until            INTEGER NOT NULL,
    renewals         INTEGER NOT NULL DEFAULT 0,
    revoked          TEXT NOT NULL DEFAULT '',
    sealed           BLOB NOT NULL,
    PRIMARY KEY (job_id, recipient_sha256)
) STRICT, WITHOUT ROWID;
CREATE INDEX leases_until ON leases (until);

-- Workers whose later attestation failed. Rows are never deleted. The subjects of a row get no shares while it has no
-- lifted_at.
CREATE TABLE quarantine (
    number          INTEGER PRIMARY KEY,
    subjects        TEXT NOT NULL,
    reason          TEXT NOT NULL,
    message         TEXT NOT NULL,
    job_id          TEXT NOT NULL,
    evidence_sha256 TEXT NOT NULL,
    raised_at       INTEGER NOT NULL,
    lifted_at       INTEGER,
    why             TEXT
) STRICT;
CREATE TABLE quarantine_evidence (
    sha256   TEXT PRIMARY KEY,
    document BLOB NOT NULL
) STRICT;
"""

_V8 = """
-- Custodians now exchange keys before they exchange parts. Ceremonies that an earlier release began cannot continue.
CREATE TABLE new_ceremonies (
    ceremony_id    TEXT PRIMARY KEY,
    kind           TEXT NOT NULL CHECK (kind IN ('generate', 'rotate', 'repair', 'replace', 'destroy')),
    key_id         TEXT NOT NULL,
    epoch          INTEGER NOT NULL,
    state          TEXT NOT NULL CHECK (state IN ('pending', 'proposed', 'shared', 'delivered', 'confirmed', 'active',
                                                  'given', 'restored', 'erased', 'destroyed', 'cancelled')),
    cancelled_from TEXT,
    plan           BLOB NOT NULL,
    signers        TEXT NOT NULL,
    cause          TEXT NOT NULL,
    updated_at     INTEGER NOT NULL
) STRICT, WITHOUT ROWID;
INSERT INTO new_ceremonies SELECT * FROM ceremonies;
DROP TABLE ceremonies;
ALTER TABLE new_ceremonies RENAME TO ceremonies;
UPDATE ceremonies SET cancelled_from = state, state = 'cancelled', cause = 'this custodian was upgraded'
    WHERE kind <> 'destroy' AND state IN ('proposed', 'delivered');
DELETE FROM ceremony_steps WHERE step = 'propose'
    AND ceremony_id IN (SELECT ceremony_id FROM ceremonies WHERE kind IN ('generate', 'rotate'));
DELETE FROM parts;
DELETE FROM seeds WHERE ceremony_id IN
    (SELECT ceremony_id FROM ceremonies WHERE state = 'cancelled' AND cancelled_from <> 'confirmed');
CREATE UNIQUE INDEX one_live_ceremony ON ceremonies (key_id, epoch)
    WHERE state <> 'cancelled' AND kind IN ('generate', 'rotate');

-- The private HPKE key of this custodian for one ceremony. It is erased when its part in the ceremony is over.
CREATE TABLE ceremony_keys (
    ceremony_id TEXT PRIMARY KEY,
    sealed      BLOB NOT NULL
) STRICT, WITHOUT ROWID;

-- The epoch numbers for which this custodian signed a certificate, with the ceremony. Each number has at most one.
CREATE TABLE signed_epochs (
    key_id      TEXT NOT NULL,
    epoch       INTEGER NOT NULL,
    ceremony_id TEXT NOT NULL,
    PRIMARY KEY (key_id, epoch)
) STRICT, WITHOUT ROWID;
INSERT OR IGNORE INTO signed_epochs SELECT key_id, epoch, ceremony_id FROM epochs;
INSERT OR IGNORE INTO signed_epochs SELECT key_id, epoch, ceremony_id
    FROM ceremonies JOIN ceremony_steps USING (ceremony_id) WHERE step = 'confirm';

-- The time until which each other custodian and independent witness has vouched for this custodian's view of a log.
CREATE TABLE ledger_vouchers (
    log     TEXT NOT NULL,
    name    TEXT NOT NULL,
    until   INTEGER NOT NULL,
    PRIMARY KEY (log, name)
) STRICT, WITHOUT ROWID;

-- retired_at is the time at which the next epoch became active here. Earlier releases stored the date of its plan.
UPDATE epochs SET retired_at = max(retired_at, (SELECT activated_at FROM epochs AS next
        WHERE next.key_id = epochs.key_id AND next.epoch > epochs.epoch ORDER BY next.epoch LIMIT 1))
    WHERE state = 'retired' AND EXISTS
        (SELECT 1 FROM epochs AS next WHERE next.key_id = epochs.key_id AND next.epoch > epochs.epoch);

-- For each retired epoch, the size of the first tree that a quorum cosigned after the epoch's grace period. A job whose
-- first leaf has an index below it began in time. ``log`` is the log whose tree this is.
CREATE TABLE closed_epochs (
    key_id TEXT NOT NULL,
    epoch  INTEGER NOT NULL,
    log    TEXT NOT NULL,
    size   INTEGER NOT NULL,
    PRIMARY KEY (key_id, epoch)
) STRICT, WITHOUT ROWID;

-- An index to find releases to a job's owner, for jobs on retired epochs. Releases to workers are in ``leases``.
CREATE INDEX releases_to_owners ON releases (substr(leaf, instr(leaf, CAST('"job_id":"' AS BLOB)) + 10, 26))
    WHERE instr(leaf, CAST('"recipient":"owner"' AS BLOB)) > 0;

-- The epochs whose seeds are in each backup, until the operator reports that all copies of the backup are deleted.
-- Backups up to the number ``backups-unlisted`` in meta are not in this table.
CREATE TABLE backups (
    key_id    TEXT NOT NULL,
    epoch     INTEGER NOT NULL,
    backup_id TEXT NOT NULL,
    sequence  INTEGER NOT NULL,
    made_at   INTEGER NOT NULL,
    PRIMARY KEY (key_id, epoch, backup_id)
) STRICT, WITHOUT ROWID;
INSERT INTO meta SELECT 'backups-unlisted', value FROM meta WHERE name = 'backup-sequence';

-- Rosters with new operators that this custodian announced because the present operators lost their keys. The payload
-- is encrypted together with the date, so that a change of the file cannot shorten the waiting period. Rows are never
-- deleted.
CREATE TABLE operator_recoveries (
    number       INTEGER PRIMARY KEY,
    announced_at INTEGER NOT NULL,
    signed_at    INTEGER,
    cancelled_at INTEGER,
    sealed       BLOB NOT NULL
) STRICT;
"""

_V9 = """
-- What owners registered under each epoch (docs/spec/data-notice.md). The row with the highest ``number`` counts.
-- ``subject`` is one of these:
--   the id of a data file, with ``value`` 1 if it is registered, and 0 if not any more
--   ``until``, with the date before which the epoch must stay
--   ``all``: files with a smaller number are no longer registered
CREATE TABLE data_notices (
    key_id  TEXT NOT NULL,
    owner   TEXT NOT NULL,
    epoch   INTEGER NOT NULL,
    subject TEXT NOT NULL,
    number  INTEGER NOT NULL,
    value   INTEGER NOT NULL,
    PRIMARY KEY (key_id, owner, epoch, subject)
) STRICT, WITHOUT ROWID;
"""

_V10 = """
-- What the certificate of each epoch says, so that it is not verified again at every start. ``facts`` is encrypted.
-- After a change of the sealing scheme it cannot be decrypted, and is replaced.
CREATE TABLE verified_epochs (
    key_id TEXT NOT NULL,
    epoch  INTEGER NOT NULL,
    facts  BLOB NOT NULL,
    PRIMARY KEY (key_id, epoch)
) STRICT, WITHOUT ROWID;

-- All columns that a start needs, without the certificates.
CREATE INDEX epochs_without_certificates ON epochs (key_id, epoch, ceremony_id, state, retired_at);
CREATE INDEX ceremonies_by_state ON ceremonies (state);
"""

_V11 = """
-- The grants that owners revoked. The row with empty names has the time at which this list began.
CREATE TABLE revoked_grants (
    owner     TEXT NOT NULL,
    grant_id  TEXT NOT NULL,
    stored_at INTEGER NOT NULL,
    PRIMARY KEY (owner, grant_id)
) STRICT, WITHOUT ROWID;
"""

_V12 = """
-- How many leaves of each log this custodian has read, their compact range, and how many it knows to be decided.
-- ``since`` is when this custodian first knew a log that replaces another as decided; until then, when it began to
-- read it. It is 0 for other logs. The changes about keys in the first ``keys`` leaves were applied to the epochs.
CREATE TABLE ledger_reading (
    log     TEXT PRIMARY KEY,
    leaves  INTEGER NOT NULL,
    hashes  BLOB NOT NULL,
    decided INTEGER NOT NULL,
    since   INTEGER NOT NULL,
    keys    INTEGER NOT NULL
) STRICT, WITHOUT ROWID;

-- The first leaf of each run of a grant.
CREATE TABLE grant_runs (
    log        TEXT NOT NULL,
    grant_id   TEXT NOT NULL,
    job_id     TEXT NOT NULL,
    recipient  TEXT NOT NULL,
    leaf_index INTEGER NOT NULL,
    PRIMARY KEY (log, grant_id, job_id, recipient)
) STRICT, WITHOUT ROWID;

-- Every change leaf. ``digest`` is that of the payload, and empty if the change is void. ``history`` and ``time`` are
-- the ledger's after this leaf.
CREATE TABLE changes (
    log            TEXT NOT NULL,
    leaf_index     INTEGER NOT NULL,
    leaf           BLOB NOT NULL,
    content_sha256 TEXT NOT NULL,
    digest         TEXT NOT NULL,
    history        TEXT NOT NULL,
    time           INTEGER NOT NULL,
    PRIMARY KEY (log, leaf_index)
) STRICT, WITHOUT ROWID;
CREATE INDEX changes_by_digest ON changes (log, digest);
CREATE INDEX changes_by_history ON changes (log, history);

CREATE TABLE change_contents (
    sha256  TEXT PRIMARY KEY,
    content BLOB NOT NULL
) STRICT;

-- The topics in which each valid change became the newest, and what it means there.
CREATE TABLE change_topics (
    log        TEXT NOT NULL,
    tag        TEXT NOT NULL,
    leaf_index INTEGER NOT NULL,
    means      TEXT NOT NULL,
    PRIMARY KEY (log, tag, leaf_index)
) STRICT, WITHOUT ROWID;

-- ``accepted`` numbers the logs that this custodian followed. It is 0 until a new log agrees with the one before it.
CREATE TABLE accepted_logs (
    log        TEXT PRIMARY KEY,
    first_leaf BLOB,
    accepted   INTEGER NOT NULL
) STRICT, WITHOUT ROWID;

-- For each lost log, the newest change of each topic that the next log lacks. ``since`` is when the admin approved it.
CREATE TABLE kept_changes (
    tag            TEXT NOT NULL,
    digest         TEXT NOT NULL,
    means          TEXT NOT NULL,
    content_sha256 TEXT NOT NULL,
    since          INTEGER NOT NULL,
    PRIMARY KEY (tag, digest)
) STRICT, WITHOUT ROWID;
"""

_V13 = """
-- 0 for the renewal of a lease that was due. It does not count for the owner's quota.
ALTER TABLE releases ADD COLUMN counted INTEGER NOT NULL DEFAULT 1;
"""

_V14 = """
-- 1 if this custodian learned the size long after the grace period. It then gives no grace.
ALTER TABLE closed_epochs ADD COLUMN late INTEGER NOT NULL DEFAULT 0;
"""

_V15 = """
-- For how long after ``released_at`` a job can need the row. NULL if that is not known.
ALTER TABLE releases ADD COLUMN needed_seconds INTEGER;
"""

_MIGRATIONS = (_V1, _V2, _V3, _V4, _V5, _V6, _V7, _V8, _V9, _V10, _V11, _V12, _V13, _V14, _V15)
VERSION = len(_MIGRATIONS)


def migrate(connection: sqlite3.Connection, path: str) -> None:
    """Run the missing migrations up to :data:`VERSION`. Raises :class:`StateError` (``UNSUPPORTED``) for a newer
    file."""
    (found,) = connection.execute("PRAGMA user_version").fetchone()
    if found > VERSION:
        raise StateError(
            Reason.UNSUPPORTED,
            f"{path} was written by a newer keyquorum-custodian",
            expected=f"schema version {VERSION} or older",
            actual=f"schema version {found}",
            next_step="Use the newer release. The file was not changed.",
        )
    for number in range(found, VERSION):
        # executescript commits an open transaction first, so the script has its own, which also sets the version.
        script = f"BEGIN IMMEDIATE;{_MIGRATIONS[number]}PRAGMA user_version = {number + 1};COMMIT;"
        try:
            connection.executescript(script)
        except sqlite3.Error:
            if connection.in_transaction:
                connection.execute("ROLLBACK")
            raise


def refuse_empty(connection: sqlite3.Connection, path: str) -> None:
    """Raises :class:`UnavailableError` (``STORAGE``) for a database without tables. Opening a file never creates a
    keystore."""
    (version,) = connection.execute("PRAGMA user_version").fetchone()
    if version == 0:
        raise UnavailableError(
            Reason.STORAGE, f"{path} is empty", expected="a keystore made by `keyquorum-custodian init`"
        )
