"""Formats unix seconds for people. The functions are in core, whose errors need them too."""
