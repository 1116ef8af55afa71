"""Writes docs/spec/vectors/recovery-copy.json."""

from dataclasses import replace
from functools import partial

from keyquorum.cluster.files.keyfiles import PublicKeys
from keyquorum_core.crypto.keywrap import KEYS_PURPOSE, MIN_MEMLIMIT, save_keys, unwrap
from keyquorum_core.crypto.recovery_copy import RecoveryCopy, new_recovery_code, wrap_with_code
from keyquorum_core.joining.recertification import sign_recertification
from keyquorum_core.joining.request import JoinRequest
from scripts.vectors.vector_files import b64, fixed, flip, identity, recipient, write

_PASSPHRASE = "correct horse"  # noqa: S105 - a public test value
_FILES = {"profile.toml": 'cluster = "demo"\n', "rosters/1.json": "{}"}


def main() -> None:
    alice, sealing = identity("alice"), recipient("alice", "MLKEM768_X25519")
    rng = partial(fixed, "recovery copy")
    key_file = save_keys(alice, sealing, _PASSPHRASE, "owner", "alice", rng=rng, opslimit=1, memlimit=MIN_MEMLIMIT)
    keys, code = unwrap(key_file, _PASSPHRASE, KEYS_PURPOSE), new_recovery_code(rng)

    def sealed(files: dict[str, str]) -> RecoveryCopy:
        contents = {name: text.encode() for name, text in files.items()}
        return RecoveryCopy.seal(keys, key_file, wrap_with_code(keys, code, rng), contents, rng)

    copy = sealed(_FILES)
    cases = [
        ("copy", copy.encode(), ""),
        ("another format", copy.encode().replace(b"/v1/", b"/v2/"), "MALFORMED"),
        ("changed files", replace(copy, ciphertext=flip(copy.ciphertext, 0)).encode(), "DIGEST"),
        ("recovery code removed", replace(copy, key_file_by_code=b"").encode(), "DIGEST"),
        ("file outside the folder", sealed({"../profile.toml": ""}).encode(), "MALFORMED"),
        ("file in the state folder", sealed({"state/slots.db": ""}).encode(), "MALFORMED"),
    ]
    parts = {"csr": b"request", "public": PublicKeys("alice", "owner", alice.public, sealing.public).to_bytes()}
    request = JoinRequest("demo", "owner", "alice", fixed("ticket").hex(), parts)
    write(
        "recovery-copy",
        "docs/spec/recovery-copy.md. `sealed` is the stored copy, and `error` the reason why it is refused.",
        [{"name": name, "sealed": b64(data), "error": error} for name, data, error in cases],
        passphrase=_PASSPHRASE,
        code=code,
        files=_FILES,
        recertification={"request": b64(request.encode()), "envelope": b64(sign_recertification(alice, request))},
    )


if __name__ == "__main__":
    main()
