"""The commands that a page of the manual shows, for tests that follow it."""

import re
from pathlib import Path

_GUIDES = Path(__file__).parents[3] / "docs/guides"
_IN_BLOCK = re.compile(r"^ *(?:\$ )?(keyquorum[\w-]* .*?)(?: +#.*)?$", re.MULTILINE)
_BLOCK = re.compile(r"^ *```(\w*)\n(.*?)^ *```$", re.MULTILINE | re.DOTALL)
_IN_TEXT = re.compile(r"`(keyquorum[\w-]* [^`]+)`")


class Guide:
    """``page`` is a path below docs/guides. ``values`` replace the page's placeholders in all commands."""

    def __init__(self, page, **values):
        self.page = page
        self.text = (_GUIDES / page).read_text()
        self.values = values
        blocks = [block for language, block in _BLOCK.findall(self.text) if language in ("", "sh", "console")]
        in_blocks = [line for block in blocks for line in _IN_BLOCK.findall(block.replace("\\\n", ""))]
        self._commands = list(dict.fromkeys([*in_blocks, *_IN_TEXT.findall(_BLOCK.sub("", self.text))]))
        self._used = set()

    def __call__(self, part, **values):
        """The page's command that equals ``part``, or the only one that contains it. A ``_`` in a name of ``values``
        also matches a hyphen."""
        matching = [part] if part in self._commands else [line for line in self._commands if part in line]
        assert len(matching) == 1, f"{self.page} has these commands with {part!r}: {matching}"
        (line,) = matching
        self._used.add(line)
        for name, value in (self.values | values).items():
            placeholder = re.escape(name).replace("_", "[_-]")
            line = re.sub(rf"(?<![\w-]){placeholder}(?![\w-])", str(value).replace("\\", r"\\"), line)
        return line

    def unused(self):
        """The page's commands that no one has asked for."""
        return [line for line in self._commands if line not in self._used]
