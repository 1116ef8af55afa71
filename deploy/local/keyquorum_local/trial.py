"""Trial runs: the client reads a folder, and the worker's code runs it on this machine, without a cluster.

The folder may be another party's. Unless the user trusts it, it gets no secrets, no network and no file outside of it,
and pip sees only names, versions and hashes from it.
"""

from __future__ import annotations

import codecs
import json
import os
import re
import secrets
import shutil
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, closing, contextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

from keyquorum.cluster.files.placing import place
from keyquorum.cluster.progress import ProgressCallback, silent
from keyquorum.jobs.folders.attachments.file import FolderFile
from keyquorum.jobs.folders.attachments.packages import find_packages, locked_requirements, wheels_for
from keyquorum.jobs.folders.attachments.pins import needs_uv
from keyquorum.jobs.folders.attachments.target import Target
from keyquorum.jobs.folders.attachments.uv_project import LockedWheels
from keyquorum.jobs.folders.bundling import EncryptedFolder
from keyquorum.jobs.folders.folder import JobFolder, read_folder
from keyquorum.jobs.folders.foreign import _require_plain, read_foreign_folder
from keyquorum.jobs.folders.settings import JobSettings
from keyquorum.services.folder import SERVICE_FILE, read_service
from keyquorum_core.crypto.hpke import Suite
from keyquorum_core.encoding.text_files import parse_toml
from keyquorum_core.errors import KeyquorumError, MalformedError, Reason, RefusedError, UnavailableError, printable
from keyquorum_core.job.artifact import binding
from keyquorum_core.job.attachments import SECRETS, SOFTWARE, read_secrets
from keyquorum_core.job.manifest import Manifest, Subject
from keyquorum_core.job.outputs import OutputRequest
from keyquorum_gpu_worker.jobs.attempt.outputs import JobOutputs
from keyquorum_gpu_worker.jobs.attempt.trial import try_job
from keyquorum_gpu_worker.keys import JobKeys
from keyquorum_gpu_worker.services.contents import ServiceContents
from keyquorum_gpu_worker.services.trial import try_service
from keyquorum_runtime.disk.files import read_bytes

Show = Callable[[str], None]
Bars = Callable[[], AbstractContextManager[ProgressCallback]]
"""Shows progress until its block ends, which is before the first line of a log."""

_JOB = "a" * 26
_TRUST = "If you wrote the folder, add --trust."
_PIN = re.compile(
    r"[A-Za-z0-9][\w.-]*(\[[\w,.-]+\])?==[\w.!+]+( ?;[\w .'\"<>=!()]+?)?( +--hash=sha256:[0-9a-f]{64})+", re.ASCII
)


def job_trial(
    path: Path,
    data: Sequence[str],
    out: Path | None,
    scratch: Path | None,
    *,
    command: Sequence[str] = (),
    trust: bool,
    show: Show,
    note: Show,
    bars: Bars,
) -> dict[str, Any]:
    """Run a job, and pass its log to ``show``. Returns how it ended. Raises :class:`KeyquorumError`."""
    if out is not None and not trust:
        _require_empty(out)
    with bars() as progress:
        found = read_folder(path, partial(wheels_for, progress=progress)) if trust else _foreign_job(path, progress)
        subjects = found.subjects(progress=progress)
    if command:  # a step of a pipeline, whose data sets are not in job.toml either
        names = {each.partition("=")[0] for each in data}
        names -= {known for full in found.settings.data for known in (full, full.rpartition("/")[2])}
        mounts = {**found.settings.data, **{name: f"/data/{name.rpartition('/')[2]}" for name in names}}
        found = replace(found, settings=replace(found.settings, entrypoint=tuple(command), data=mounts))
    if not found.settings.entrypoint:
        expected = "entrypoint in job.toml, or a command after --"
        raise MalformedError(Reason.MALFORMED, "the job has no entrypoint", expected=expected)
    samples = _samples(found.settings.data, data)
    options = replace(found.settings.options, data=dict.fromkeys(samples, "0" * 64))
    if options.egress and not trust:  # the job could send the samples there
        note(f"The job cannot connect to {', '.join(options.egress)}. {_TRUST}")
        options = replace(options, egress=())
    if options.nodes > 1:
        note(f"A trial runs on one machine, not on {options.nodes}. It has no network of ranks and no rank.")
        options = replace(options, nodes=1)
    if found.settings.outputs:  # a trial checks them, and seals nothing
        options = replace(options, outputs=OutputRequest(dict(found.settings.outputs), (b"no key",)))
    manifest, key = _manifest(replace(found.settings, options=options), subjects), secrets.token_bytes(32)
    _announce_installation(manifest, note)
    with (
        closing(EncryptedFolder(found, manifest.subjects, _JOB, key, silent)) as bundle,
        try_job(manifest, key, _Reader(bundle), binding(_JOB, "bundle"), samples, scratch, _text(show)) as (run, made),
    ):
        if out is not None:
            _save(made, out)
    return {
        "outcome": "output-too-large" if made.too_large and run.outcome == "completed" else run.outcome,
        "exit_code": run.exit_code,
        "reason": "; ".join(filter(None, (run.reason, made.summary))),
        "files": {name: size for name, (_, size, _) in made.files.items()},
    }


def _announce_installation(manifest: Manifest, note: Show) -> None:
    """A trial run always installs, and the installer says nothing unless it fails."""
    count = len({each.name.split("/")[2] for each in manifest.subjects if each.name.startswith(SOFTWARE)})
    if manifest.options.image:
        note("installing the image")
    elif manifest.options.packages:
        note(f"installing {count} {'package' if count == 1 else 'packages'}")


def _require_empty(out: Path) -> None:
    """The job names its files. It could replace one of the user's, or add one that the user's programs load."""
    if out.is_dir() and any(out.iterdir()):
        raise RefusedError(Reason.EXISTS, f"{out} is not empty", next_step=f"Give --out a new folder. {_TRUST}")


def _save(made: JobOutputs, out: Path) -> None:
    try:
        out.mkdir(parents=True, exist_ok=True)
        for name, (file, _, _) in made.files.items():
            with file.open("rb") as source, place(out, name, executable=False) as target:
                shutil.copyfileobj(source, target)
    except OSError as error:
        raise UnavailableError(Reason.STORAGE, f"the output can't be written to {out}", actual=error.strerror) from None


def service_trial(
    path: Path, data: Sequence[str], seconds: float, *, trust: bool, show: Show, note: Show, bars: Bars
) -> int | None:
    """Run a service's command. Returns its exit status, or None if it still ran after ``seconds``."""
    with bars() as progress:
        wheels = partial(wheels_for, progress=progress)
        found = read_service(path, wheels) if trust else _foreign_service(path, progress)
        subjects = found.subjects(progress=progress)
    samples = _samples(found.settings.data, data)
    options = replace(found.settings.options, sealed_key=b"trial")  # a service must have one; nothing opens it here
    manifest = _manifest(replace(found.settings, options=options), subjects)
    if manifest.service.shared:
        raise RefusedError(Reason.UNSUPPORTED, "a shared service has no command to try", expected="an entrypoint")
    code = {}
    for file in found.files:
        with file.open() as opened:
            code[file.name] = (opened.read(), file.executable)
    contents = ServiceContents(read_secrets(code.pop(SECRETS)[0], manifest.service.secrets), code, manifest)
    _announce_installation(manifest, note)
    return _in_child(lambda: try_service(manifest, contents, samples, seconds, network=trust), _text(show))


def _in_child(work: Callable[[], int | None], printed: Callable[[bytes], None]) -> int | None:
    """The child's output goes through a pipe, so that the command never holds the user's terminal."""
    (log, to_log), (end, to_end) = os.pipe(), os.pipe()
    if not (child := os.fork()):
        try:
            for descriptor in (1, 2):
                os.dup2(to_log, descriptor)
            try:
                said: dict[str, Any] = {"status": work()}
            except KeyquorumError as error:
                said = error.as_dict()
            except OSError as error:
                said = RefusedError(Reason.SANDBOX, "the service cannot be run", actual=error).as_dict()
            os.write(to_end, json.dumps(said).encode())
        finally:
            os._exit(0)
    os.close(to_log)
    os.close(to_end)
    with open(log, "rb", buffering=0) as output, open(end, "rb") as answer:
        while piece := output.read(1 << 16):
            printed(piece)
        said = json.loads(answer.read() or b'{"reason": "SANDBOX", "message": "the trial run was killed"}')
    os.waitpid(child, 0)
    if "reason" in said:
        details = {name: said[name] for name in ("expected", "actual", "next_step") if said.get(name)}
        raise RefusedError(Reason(said["reason"]), said["message"], **details)
    return None if said["status"] is None else int(said["status"])


def _text(show: Show) -> Callable[[bytes], None]:
    """Escape sequences in a log could control the user's terminal."""
    decoder = codecs.getincrementaldecoder("utf-8")("replace")
    return lambda data: show(printable(decoder.decode(data)))


class _Reader:
    def __init__(self, bundle: EncryptedFolder) -> None:
        self._bundle, self._at = bundle, 0

    def read(self, size: int, /) -> bytes:
        data = bytes(self._bundle.piece(self._at)[:size]) if self._at < self._bundle.size else b""
        self._at += len(data)
        return data


def _manifest(settings: JobSettings, subjects: tuple[Subject, ...]) -> Manifest:
    """A manifest of an owner who exists only in this process. It is never signed."""
    owner, now = JobKeys.generate(Suite.MLKEM768_X25519), int(time.time())
    return Manifest(
        subjects=subjects,
        key_id="trial",
        epoch=1,
        classification="trial",
        export_control="",
        regions=("local",),
        evidence_types=settings.evidence_types,
        resources=settings.resources,
        owner="trial",
        owner_identity=owner.identity.public,
        owner_hpke=owner.recipient.public,
        entrypoint=settings.entrypoint,
        not_before=now,
        not_after=now + 1,
        issued_at=now,
        nonce=secrets.token_hex(16),
        options=settings.options,
    )


def _samples(wanted: Mapping[str, str], given: Sequence[str]) -> dict[str, Path]:
    """The sample for each path of the folder's data sets. ``cohort`` also names ``hospital/cohort``."""
    out: dict[str, Path] = {}
    for each in given:
        name, _, sample = each.partition("=")
        fitting = [name] if name in wanted else [full for full in wanted if full.rpartition("/")[2] == name]
        if len(fitting) != 1 or not sample:
            expected = f"NAME=PATH with one of: {', '.join(wanted)}" if wanted else "none: the folder names no data"
            raise MalformedError(Reason.MALFORMED, "bad --data", expected=expected, actual=each)
        if not os.path.exists(sample):
            raise MalformedError(Reason.NOT_FOUND, "the sample is missing", expected=f"a file or folder {sample}")
        path = Path(sample).absolute()
        if out.setdefault(wanted[fitting[0]], path) != path:
            raise MalformedError(Reason.MALFORMED, "bad --data", expected=f"one sample for {name}", actual="two")
    for name, mount in wanted.items():
        if mount not in out:
            step = f"Add --data {name}=PATH, with a file if a file was sealed, and with a folder if a folder was."
            raise MalformedError(Reason.MALFORMED, f"the data set {name} has no sample", next_step=step)
    return out


@contextmanager
def _untrusted() -> Iterator[None]:
    try:
        yield
    except (MalformedError, RefusedError) as error:
        step = f"{error.next_step} {_TRUST}".strip()
        raise type(error)(
            error.reason, error.message, expected=error.expected, actual=error.actual, next_step=step
        ) from None


def _foreign_job(path: Path, progress: ProgressCallback) -> JobFolder:
    with _untrusted():
        found = read_foreign_folder(path)
        settings = found.settings
        source = find_packages(path, settings.packages) if settings.options.packages else None
        if source is None or source.is_dir():
            return found
        files = [file for file in found.files if not file.name.startswith(SOFTWARE)]
        files += _pinned_wheels(source, Target(settings.python, settings.architecture), progress)
    return replace(found, files=tuple(sorted(files, key=lambda file: file.name.encode())))


def _foreign_service(path: Path, progress: ProgressCallback) -> JobFolder:
    with _untrusted():
        _require_plain(path, SERVICE_FILE)
        given = parse_toml(read_bytes(path / SERVICE_FILE, SERVICE_FILE), SERVICE_FILE).rest()
        if given.get("secrets"):
            raise RefusedError(Reason.BUNDLE, f"[secrets] in {SERVICE_FILE} would read your variables and files")
        if isinstance(named := given.get("packages"), str):
            _require_plain(path, named)

        def wheels(source: Path | LockedWheels, target: Target) -> list[FolderFile]:
            if isinstance(source, LockedWheels):
                raise needs_uv(source.source)
            _require_plain(path, str(source.relative_to(path)))
            return wheels_for(source, target) if source.is_dir() else _pinned_wheels(source, target, progress)

        return read_service(path, wheels, is_foreign=True)


def _pinned_wheels(source: Path, target: Target, progress: ProgressCallback) -> list[FolderFile]:
    """Downloads wheels by name, version and hash. A path, a URL or an option would let pip run the author's code.

    pip follows no dependency, because a wheel can name a URL, too.
    """
    data = read_bytes(source, source.name)
    text = re.sub(r"\\\r?\n", " ", data.decode("utf-8-sig", "replace"))
    lines = locked_requirements(data, source.name) if source.suffix in (".lock", ".toml") else text.splitlines()
    pins = [" ".join(words) for line in lines if (words := line.partition("#")[0].split())]
    for pin in pins:
        if not _PIN.fullmatch(pin):
            raise RefusedError(
                Reason.BUNDLE,
                f"the packages of {source.name} would have to be resolved",
                expected="NAME==VERSION --hash=sha256:…",
                actual=ascii(pin)[:100],
                next_step="Ask the author for pins with hashes, or for a folder `wheels`.",
            )
    with tempfile.TemporaryDirectory() as empty:
        copy = Path(empty, "requirements.txt")
        copy.write_text("\n".join(["--require-hashes", *pins]))
        return wheels_for(copy, target, resolve=False, progress=progress) if pins else []
