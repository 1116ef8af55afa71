"""``keyquorum attest enrol``: proves that a worker's attestation key is in a genuine TPM, before it is in the
inventory.

``challenge`` makes a credential that only that TPM can open. The worker opens it with ``keyquorum-worker tpm
activate``. ``confirm`` compares the worker's answer. The files between worker and operator are not secret. Only the
file ``--pending`` must stay private.
"""

from __future__ import annotations

import time
from dataclasses import asdict
from pathlib import Path
from typing import Annotated

import typer

from keyquorum.cli.ui import output
from keyquorum_core.errors import Reason, UnavailableError
from keyquorum_core.times import duration


def challenge(
    candidate: Annotated[Path, typer.Argument(help="File with the output of `keyquorum-worker tpm enrol`.")],
    root: Annotated[
        Path, typer.Option(help="Root certificate of the TPM's manufacturer (PEM or DER). You must trust it.")
    ],
    out: Annotated[Path, typer.Option(help="File for the credential. Send it to the worker. It must not exist yet.")],
    pending: Annotated[
        Path, typer.Option(help="File for the expected answer. Keep it private, for `confirm`. It must not exist yet.")
    ],
    issuer: Annotated[
        list[Path] | None,
        typer.Option(
            help="Intermediate certificate between the TPM's certificate and the root (PEM or DER). Repeatable."
        ),
    ] = None,
    as_json: output.JsonOption = False,
) -> None:
    """Verify a TPM's certificates and make a credential for it.

    Only the genuine TPM can decrypt the credential. When the worker has answered, run `keyquorum attest enrol confirm`.
    """
    from keyquorum.cluster.files.keyfiles import write_new
    from keyquorum_core.attestation.tpm2.endorsement import root_fingerprint
    from keyquorum_core.attestation.tpm2.enrolment import ENROLMENT_SECONDS
    from keyquorum_core.attestation.tpm2.enrolment import challenge as make
    from keyquorum_core.attestation.tpm2.messages import credential_bytes, parse_candidate, pending_bytes
    from keyquorum_runtime.disk.files import read_bytes

    trusted = read_bytes(root, "root certificate")
    given = parse_candidate(read_bytes(candidate, "candidate").strip())
    known = [*(read_bytes(path, "issuer's certificate") for path in issuer or ()), trusted]
    credential, asked = make(given, pinned_roots={root_fingerprint(trusted)}, now=int(time.time()), known=known)
    write_new(pending, pending_bytes(asked) + b"\n", private=True)
    write_new(out, credential_bytes(credential) + b"\n", private=False)
    if as_json:
        said = {"ak": asked.ak_fingerprint, "ek": asked.ek.fingerprint, "seconds": ENROLMENT_SECONDS}
        output.emit(said | {"credential": str(out)})
        return
    output.line(f"TPM: {asked.ek.manufacturer} {asked.ek.model}, version {asked.ek.version}")
    output.line(f"attestation key: {asked.ak_fingerprint}")
    output.line(f"Send {out} to the worker, and confirm its answer within {duration(ENROLMENT_SECONDS)}.")


def confirm(
    pending: Annotated[
        Path,
        typer.Argument(
            help="The --pending file that `challenge` wrote. It is deleted, because a challenge accepts one answer."
        ),
    ],
    answer: Annotated[Path, typer.Argument(help="File with the output of `keyquorum-worker tpm activate`.")],
    as_json: output.JsonOption = False,
) -> None:
    """Check the worker's answer.

    If it is correct, shows the value for `hardware` in the machine's entry in the inventory.
    """
    from keyquorum_core.attestation.tpm2.messages import parse_answer, parse_pending
    from keyquorum_runtime.disk.files import read_bytes

    asked = parse_pending(read_bytes(pending, "pending enrolment").strip())
    said = parse_answer(read_bytes(answer, "answer").strip())
    try:
        pending.unlink()  # before the comparison, so that there is no second attempt
    except OSError as error:
        raise UnavailableError(Reason.STORAGE, f"{pending} cannot be deleted", actual=error.strerror) from None
    enrolled = asked.confirm(said, now=int(time.time()))
    found: dict[str, object] = {
        "hardware": {"tpm2": [enrolled.ak_fingerprint]},
        "ak": enrolled.ak_fingerprint,
        "ak_name": enrolled.ak_name,
        "ek": enrolled.ek.fingerprint,
        "manufacturer": enrolled.ek.manufacturer,
        "model": enrolled.ek.model,
        "version": enrolled.ek.version,
        "enrolled_at": enrolled.enrolled_at,
    }
    _show(found, as_json)


def google(
    certificate: Annotated[Path, typer.Argument(help="File with the output of `keyquorum-worker tpm google-ak`.")],
    root: Annotated[Path, typer.Option(help="Google's root certificate for vTPMs (PEM or DER). You must trust it.")],
    issuer: Annotated[Path, typer.Option(help="Google's intermediate certificate (PEM or DER).")],
    as_json: output.JsonOption = False,
) -> None:
    """Verify Google's certificate for the attestation key of a vTPM.

    Shows the value for the inventory, and the instance. Check that project and zone are yours.
    """
    from keyquorum_core.attestation.tpm2.endorsement import root_fingerprint
    from keyquorum_core.attestation.tpm2.google import verify_google_ak
    from keyquorum_runtime.disk.files import read_bytes

    trusted = read_bytes(root, "root certificate")
    key = verify_google_ak(
        read_bytes(certificate, "certificate"),
        known=[read_bytes(issuer, "issuer's certificate"), trusted],
        pinned_roots={root_fingerprint(trusted)},
        now=int(time.time()),
    )
    _show({"hardware": {"tpm2": [key.ak]}, **asdict(key)}, as_json)


def _show(found: dict[str, object], as_json: bool) -> None:
    if as_json:
        output.emit(found)
        return
    output.line(f"Add this to the machine's entry in the inventory: tpm2 {found['ak']}")
    for name, value in found.items():
        if name != "hardware":
            output.line(f"{name}: {value}")
