"""Reads the protobuf messages of peers."""

from __future__ import annotations

from collections.abc import Callable

from google.protobuf.message import DecodeError, Message


def known_fields(parse: Callable[[bytes], object], data: bytes) -> object:
    """A peer could nest unknown fields so deeply that no one can read a message that passes them on."""
    message = parse(data)
    if isinstance(message, Message):
        message.DiscardUnknownFields()
    return message


def read_answer(parse: Callable[[bytes], object], data: bytes) -> object:
    """An unreadable answer counts as an empty one, which the peer could also send. gRPC would return None."""
    try:
        return known_fields(parse, data)
    except DecodeError:
        return parse(b"")
