"""Whatever a line contains, the terminal has nothing left to wrap."""

import io
import os
from unittest.mock import Mock, patch

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st
from rich.cells import cell_len

from keyquorum_runtime.terminal.folding import folded


@pytest.mark.slow
@settings(deadline=None)
@given(st.text("a \t\n\r\x1b漢😀\u0301\u2800", max_size=200), st.integers(10, 90))
@example("漢" * 100, 41)
def test_each_row_fits_and_is_marked_and_nothing_is_lost(text, columns):
    with patch("os.get_terminal_size", lambda _: os.terminal_size((columns, 24))):
        rows = folded(f"+ {text}", Mock()).split("\n")
    assert all(row.isprintable() and cell_len(row) <= columns for row in rows)
    assert all(row.startswith("    | ") for row in rows[1:])
    assert sum(len(row.removeprefix("    | ")) for row in rows) == len(f"+ {text}".replace("\n", ""))


def test_a_script_gets_whole_lines():
    assert folded("word " * 100, io.StringIO()) == "word " * 100
