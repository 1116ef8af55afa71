"""Writes each configuration file's tables of members into its page. People write the rest of these pages.

A comment in the page names a table, and the table follows it.
"""

from __future__ import annotations

from collections.abc import Sequence

from scripts.reference.declaration import File, Members
from scripts.reference.files import FILES
from scripts.reference.markdown import FOLDER, table, with_table

_COLUMNS = ("field", "value", "meaning", "default")


def pages() -> dict[str, str]:
    texts = {file.page: (FOLDER / file.page).read_text("utf-8") for file in FILES}
    for file in FILES:
        texts[file.page] = with_tables(texts[file.page], file)
    return texts


def with_tables(text: str, file: File) -> str:
    for name, rows in file.tables.items():
        text = with_table(text, name, file.source, table(_COLUMNS, map(_cells, rows)))
    return text


def _cells(members: Members) -> Sequence[str]:
    names = ", ".join(f"`{name}`" for name in members.names)
    return names, members.words, members.meaning, members.default_words
