"""The parsers of job arrays and live logs."""

from keyquorum.jobs.arrays import indexes_of
from keyquorum_core.job.attachments import SharedBundle
from keyquorum_core.job.interim import open_piece, seal_piece
from tests.fuzz.target import Target

KEY, JOB, SIGNER = bytes(32), "a" * 26, "5a" * 32

LONG_JOBS = (
    Target("array", lambda data: indexes_of(data.decode("latin-1")), lambda: [b"0-99", b"1,5,10-20:5"], 64),
    Target("shared-bundle", SharedBundle.parse, lambda: [SharedBundle(KEY, 1, SIGNER).encode()], 256),
    Target(
        "log-piece",
        lambda data: open_piece(KEY, JOB, data[:64].decode("latin-1"), 0, data[64:]),
        lambda: [SIGNER.encode() + seal_piece(KEY, JOB, SIGNER, 0, b"text")],
        256,
    ),
)
