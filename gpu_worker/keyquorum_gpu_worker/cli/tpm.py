"""``keyquorum-worker tpm``: enrols the machine's TPM with the operator who keeps the cluster's inventory."""

from __future__ import annotations

import json
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from keyquorum_runtime.terminal.refusals import refusals

if TYPE_CHECKING:
    from keyquorum_gpu_worker.evidence.tpm2 import Tpm2
    from keyquorum_gpu_worker.evidence.tss import Tss


Dir = Annotated[Path, typer.Option("--dir", help="The worker's folder. Its worker.toml needs a tpm2 section.")]
Ek = Annotated[str, typer.Option(help="Type of the TPM's endorsement key: rsa2048, ecc-p256 or ecc-p384.")]
Out = Annotated[Path | None, typer.Option(help="Write to this file instead of standard output.")]
AsJson = Annotated[bool, typer.Option("--json", help="Print JSON, for scripts. This includes errors.")]
_MAX_FILE = 128 << 10


def create_ak(
    directory: Dir,
    algorithm: Annotated[str, typer.Option(help="Type of the new key: rsa2048 or ecc-p256.")] = "ecc-p256",
    ek: Ek = "rsa2048",
    as_json: AsJson = False,
) -> None:
    """Step 1: make an attestation key in the TPM, at the handle `ak_handle` of worker.toml."""
    with refusals(as_json):
        from keyquorum_gpu_worker.enrolment import tpm as enrolment

        chosen = _chosen(enrolment.AKS, algorithm, "--algorithm")
        tss, handle = _place(directory)
        enrolment.create_ak(tss, handle, _chosen(enrolment.EKS, ek, "--ek"), chosen)
        if as_json:
            print(json.dumps({"ak_handle": f"{handle:#010x}", "algorithm": algorithm, "ek": ek}))
        else:
            print(f"Made an attestation key in the TPM at {handle:#010x}. Next step: keyquorum-worker tpm enrol")


def enrol(
    directory: Dir,
    ek: Ek = "rsa2048",
    certificate: Annotated[
        Path | None, typer.Option(help="The endorsement key's certificate (DER or PEM), if the TPM does not store it.")
    ] = None,
    out: Out = None,
    as_json: AsJson = False,
) -> None:
    """Step 2: print the TPM's public keys and certificate.

    Send the output to the operator who keeps the inventory. They run `keyquorum
    attest enrol challenge` and send you a credential for step 3.
    """
    with refusals(as_json):
        from keyquorum_core.attestation.tpm2.messages import candidate_bytes
        from keyquorum_gpu_worker.enrolment import tpm as enrolment

        chosen = _chosen(enrolment.EKS, ek, "--ek")
        tss, handle = _place(directory)
        given = b"" if certificate is None else _read(certificate, "the endorsement key's certificate")
        _emit(candidate_bytes(enrolment.candidate(tss, handle, chosen, given)), out)


def activate(
    directory: Dir,
    credential: Annotated[Path, typer.Argument(help="The credential from `keyquorum attest enrol challenge`.")],
    ek: Ek = "rsa2048",
    out: Out = None,
    as_json: AsJson = False,
) -> None:
    """Step 3: decrypt the credential in the TPM, and print the answer.

    The answer proves that both keys are in this TPM. Send it back within five minutes.
    """
    with refusals(as_json):
        from keyquorum_core.attestation.tpm2.messages import answer_bytes, parse_credential
        from keyquorum_gpu_worker.enrolment import tpm as enrolment

        chosen = _chosen(enrolment.EKS, ek, "--ek")
        tss, handle = _place(directory)
        asked = parse_credential(_read(credential, "the credential").strip())
        _emit(answer_bytes(enrolment.activate(tss, handle, chosen, asked)), out)


def google_ak(
    directory: Dir,
    algorithm: Annotated[str, typer.Option(help="Type of the key: rsa2048 or ecc-p256.")] = "ecc-p256",
    out: Out = None,
    as_json: AsJson = False,
) -> None:
    """On Google Cloud, instead of steps 1 to 3: use the key that Google certified.

    Stores the key at `ak_handle` and prints its certificate. Send that to the inventory's operator, who runs `keyquorum
    attest enrol google`.
    """
    with refusals(as_json):
        import ssl

        from keyquorum_gpu_worker.enrolment import tpm as enrolment

        index = _chosen(enrolment.GOOGLE_AKS, algorithm, "--algorithm")
        pem = ssl.DER_cert_to_PEM_cert(enrolment.google_ak(*_place(directory), index))
        if out is not None or not as_json:
            _emit(pem.strip().encode(), out)
        if as_json:
            print(json.dumps({"certificate": pem}))


def _chosen[Value](table: Mapping[str, Value], name: str, option: str) -> Value:
    if name not in table:
        raise typer.BadParameter(f"{name!r} is not one of {', '.join(table)}", param_hint=option)
    return table[name]


def _place(directory: Path) -> tuple[Tss, int]:
    tpm = configured_tpm(directory)
    return tpm.tss, tpm.handle


def configured_tpm(directory: Path) -> Tpm2:
    """The TPM of section ``[tpm2]``. Raises :class:`MalformedError` if it is missing."""
    from keyquorum_core.errors import MalformedError, Reason
    from keyquorum_gpu_worker.config import load_config
    from keyquorum_gpu_worker.evidence.tpm2 import Tpm2

    for make in load_config(directory).sources:
        source = make()
        if isinstance(source, Tpm2):
            return source
    raise MalformedError(
        Reason.MALFORMED,
        "worker.toml does not configure a TPM",
        expected="a section [tpm2] with ak_handle and pcrs",
        next_step="Add the section [tpm2] to worker.toml.",
    )


def _read(path: Path, what: str) -> bytes:
    from keyquorum_runtime.disk.files import read_bytes

    return read_bytes(path, what, _MAX_FILE)


def _emit(data: bytes, out: Path | None) -> None:
    from keyquorum_core.errors import Reason, UnavailableError

    if out is None:
        print(data.decode("ascii"))
        return
    try:
        out.write_bytes(data + b"\n")
    except OSError as error:
        raise UnavailableError(
            Reason.STORAGE, "the file cannot be written", expected=str(out), actual=error.strerror
        ) from None
