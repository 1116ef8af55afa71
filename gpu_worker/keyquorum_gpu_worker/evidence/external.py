"""Asks a program or an HTTP service for a part of the evidence. Answers are limited in size and time, and are not
trusted. All functions raise :class:`UnavailableError`."""

from __future__ import annotations

import json
import subprocess
import tempfile
from collections.abc import Mapping, Sequence
from contextlib import suppress
from urllib.parse import urlsplit

from keyquorum_core.encoding.strict_json import Fields, loads
from keyquorum_core.errors import MalformedError, Reason, UnavailableError
from keyquorum_core.times import duration
from keyquorum_gpu_worker.evidence.source import unavailable
from keyquorum_runtime.system.children import child_environment
from keyquorum_runtime.web.blocking import request

_SECONDS = 15.0
_MAX_ANSWER = 256 << 10


def read_url(section: Fields, name: str) -> str:
    """An HTTP or HTTPS address from worker.toml. Raises :class:`MalformedError`."""
    url = section.text(name, max_length=2048)
    with suppress(ValueError):
        parts = urlsplit(url)
        if parts.scheme in ("http", "https") and parts.hostname and parts.port != 0 and parts.username is None:
            return url
    raise MalformedError(Reason.MALFORMED, f"worker.toml: invalid {name}", expected="http(s)://HOST[:PORT]/PATH")


def ask(what: str, url: str, headers: Mapping[str, str], body: Mapping[str, object] | None = None) -> Fields:
    """GET a JSON object, or POST ``body`` for it. ``headers`` reach only this host: without TLS, no proxy is used.

    Also raises :class:`MalformedError`."""
    parts, name = urlsplit(url), f"the answer of {what}"
    try:
        answer = request(
            "GET" if body is None else "POST",
            url,
            None if body is None else json.dumps(body).encode(),
            {"Accept": "application/json", "Content-Type": "application/json", **headers},
            seconds=_SECONDS,
            max_bytes=_MAX_ANSWER,
            direct=parts.scheme == "http",
        )
    except UnavailableError as error:
        if error.reason is Reason.TOO_LARGE:
            raise MalformedError(
                error.reason, f"{name} is too large", expected=f"at most {_MAX_ANSWER} bytes"
            ) from None
        problem = error.actual
    else:
        if answer.status == 200:
            return Fields(loads(answer.body, name, max_bytes=_MAX_ANSWER), name)
        problem = f"status {answer.status}"
    raise unavailable(
        f"the request to {what} failed",
        expected=f"status 200 from {parts.netloc}",
        actual=problem,
        next_step="Check the address in worker.toml, and that this machine can reach it.",
    )


def run(command: Sequence[str], next_step: str, given: bytes = b"") -> bytes:
    """The output of a program that gets ``given`` as its input."""
    try:
        with tempfile.TemporaryFile() as output:
            done = subprocess.run(
                command, input=given, stdout=output, env=child_environment(), timeout=_SECONDS, check=False
            )
            output.seek(0)
            answer = output.read(_MAX_ANSWER + 1)
        if done.returncode == 0 and 0 < len(answer) <= _MAX_ANSWER:
            return answer
        problem = f"exit status {done.returncode} and {len(answer)} bytes"
    except OSError as error:
        problem = str(error.strerror)
    except subprocess.TimeoutExpired:
        problem = f"no end after {duration(_SECONDS)}"
    raise unavailable(
        f"the program {command[0]} failed",
        expected=f"exit status 0 and 1 … {_MAX_ANSWER} bytes",
        actual=problem,
        next_step=next_step,
    )
