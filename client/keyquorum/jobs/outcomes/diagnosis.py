"""Finds the cause of a failure in a job's log. The job wrote that log, so the result only ever advises a person."""

from __future__ import annotations

import re
from typing import Final

from keyquorum_core.errors import printable

_LAST_BYTES: Final = 128 << 10  # Python lists up to 100 frames of each thread
_NEAR_THE_END: Final = 8 << 10
_RANK: Final = r"(?:\[[\w ]{1,12}\] ?)?"
_FATAL: Final = "Fatal Python error: "
_FRAME: Final = re.compile(rf'{_RANK}  File "([^"]{{1,500}})", line (\d{{1,9}}) in (\S{{1,100}})')
_LIBRARY: Final = re.compile(r"/lib(?:64)?/python3|/dist-packages/|/keyquorum_calls/|^<frozen ")
_NATIVE_LINE: Final = re.compile(
    rf"""(?m)^{_RANK}(?:Current thread's C stack|  Binary file "|Extension modules: |  <(?:cannot|unknown)).*\n?"""
)
_BLOCKED: Final = re.compile(
    r"Name or service not known|Temporary failure in name resolution|Could not resolve host|Network is unreachable"
    r"|no such host|getaddrinfo (?:ENOTFOUND|EAI_AGAIN)|failed to lookup address|couldn't connect to 'https?://"
    r"|127\.77\.0\.\d+.{0,80}refused"  # another port of an allowed name
    r"|\.connect\(.*\n(?:.*[~^]\n)?PermissionError"  # a worker without namespaces
)
EGRESS_ADVICE: Final = (
    "A connection seems to have been blocked: a job reaches only what [egress] in job.toml or the option `egress` "
    'lists, as in allow = ["example.com:443"].'
)


def last_text(log: bytes, size: int) -> str:
    """The end of a log. It omits the native frames of a crash, which would push the Python frames out."""
    text = log[-_LAST_BYTES:].decode("utf-8", "replace")
    return (_NATIVE_LINE.sub("", text) if _FATAL in text else text)[-size:]


def crash_in(log: bytes) -> str:
    """Such as ``Segmentation fault in train.py, line 3, in step``, from Python's ``faulthandler``. Empty without one.

    It names the innermost frame that is not in a library, if there is one."""
    _, fatal, report = last_text(log, _LAST_BYTES).rpartition(_FATAL)
    threads = re.split(r"(?:Current thread|Stack)\b.*\(most recent call first\):\n", report, maxsplit=1)
    if not fatal or len(threads) < 2:
        return ""
    frames = []
    for line in threads[1].splitlines():
        if frame := _FRAME.fullmatch(line):
            frames.append(frame)
        elif frames:
            break
    if not frames:
        return ""
    frame = next((frame for frame in frames if not _LIBRARY.search(frame[1])), frames[0])
    what, file = report.partition("\n")[0][:40], frame[1].rpartition("/work/")[2]
    return printable(f"{what} in {file}, line {frame[2]}, in {frame[3]}")


def shows_blocked_connection(text: str) -> bool:
    """Whether the end of a log or a traceback has an error that a job's sandbox causes for other destinations."""
    return _BLOCKED.search(text[-_NEAR_THE_END:]) is not None
