"""The parsers of job arrays, names, live logs and ranks."""

from keyquorum.jobs.arrays import indexes_of
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.job.attachments import SharedBundle
from keyquorum_core.job.job_name import open_name, seal_name
from keyquorum_core.job.live_artifacts import open_piece, seal_piece
from keyquorum_core.job.ranks import Attempt, Card, RankNote
from tests.fuzz.target import Target

KEY, JOB, SIGNER = bytes(32), "a" * 26, "5a" * 32
OWNER = Identity.generate()
CARD, NOTE = Card(SIGNER, KEY, "192.0.2.1:51820"), RankNote(2, (1, 0), 5000, restored=(SIGNER, ""))
ATTEMPT = Attempt(JOB, (CARD, CARD), KEY)

LONG_JOBS = (
    Target("rank-card", Card.parse, lambda: [CARD.payload()], 512),
    Target("rank-note", RankNote.parse, lambda: [NOTE.payload()], 2048),
    Target("sealed-rank-note", lambda data: ATTEMPT.open(1, data), lambda: [ATTEMPT.seal(1, NOTE)], 4096),
    Target("job-name", lambda data: open_name(data, OWNER, JOB), lambda: [seal_name("a name", OWNER, JOB)], 256),
    Target("array", lambda data: indexes_of(data.decode("latin-1")), lambda: [b"0-99", b"1,5,10-20:5"], 64),
    Target("shared-bundle", SharedBundle.parse, lambda: [SharedBundle(KEY, 1, SIGNER).encode()], 256),
    Target(
        "log-piece",
        lambda data: open_piece(KEY, JOB, data[:64].decode("latin-1"), 0, data[64:]),
        lambda: [SIGNER.encode() + seal_piece(KEY, JOB, SIGNER, 0, b"text")],
        256,
    ),
)
