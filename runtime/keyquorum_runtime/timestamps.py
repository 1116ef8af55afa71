"""Formats unix seconds for people. The functions are in core, whose errors need them too."""

from keyquorum_core.times import LAST_SECOND, between, duration, iso, moment, span, utc

__all__ = ["LAST_SECOND", "between", "duration", "iso", "moment", "span", "utc"]
