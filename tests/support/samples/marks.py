"""Finds a planted text, or its digest, in messages and files. Envelopes carry their payloads in base64."""

import base64
import hashlib
from pathlib import Path


def forms_of(mark):
    """The bytes that would show ``mark``, or confirm a guess of a file with this content."""
    digest = hashlib.sha256(mark.encode())
    plain = [mark.encode(), digest.hexdigest().encode(), digest.digest()]
    shifted = [each[shift:] for each in plain for shift in range(3)]
    return (*plain, *(base64.b64encode(each[: len(each) // 3 * 3]) for each in shifted))


def files_with(forms, *folders):
    files = (file for folder in folders for file in Path(folder).rglob("*") if file.is_file())
    return [str(file) for file in files if any(map(file.read_bytes().__contains__, forms))]
