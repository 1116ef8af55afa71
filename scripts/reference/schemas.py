"""Makes a JSON Schema from each file's tables of members. A test compares it with the file's parser.

A table has the columns ``member``, ``value``, ``meaning`` and ``default``, and belongs to the file that the last
heading of the first or second level names. A value is a range such as ``0 … 64``, or words of :data:`_TYPES` or literal
texts with "or" between them.
"""

from __future__ import annotations

import json
import re
from typing import Any

from scripts.reference.markdown import FOLDER

_PAGES = ("job-toml.md", "service-toml.md", "cluster-yaml.md", "configuration.md")
_HEAD = "| member | value | meaning | default |"
_TYPES = {
    "text": "string",
    "path": "string",
    "integer": "integer",
    "number": "number",
    "true": "boolean",
    "false": "boolean",
    "nothing": "null",
    "table": "object",
    "list": "array",
    "texts": "array",
    "tables": "array",
}
_ITEMS = {"texts": "string", "tables": "object"}


def files() -> dict[str, str]:
    return {
        f"schemas/{name.partition('.')[0]}.json": json.dumps(schema, indent=2, ensure_ascii=False) + "\n"
        for name, schema in schemas().items()
    }


def schemas() -> dict[str, Any]:
    """The schemas by the name of their file."""
    found: dict[str, Any] = {}
    for page in _PAGES:
        file, inside = "", False
        for line in (FOLDER / page).read_text("utf-8").splitlines():
            if heading := re.fullmatch(r"##? (\w+\.(?:toml|yaml))", line):
                file = heading[1]
                found[file] = {"$schema": "http://json-schema.org/draft-07/schema#", "title": f"keyquorum's {file}"}
            inside = line == _HEAD or (inside and line.startswith("|"))
            if inside and line.startswith("| `"):
                cells = line.strip("| ").split(" | ")
                if len(cells) != 4:
                    raise SystemExit(f"{page}: this row needs the columns {_HEAD}\n{line}")
                for member in re.findall(r"`([^`]+)`", cells[0]):
                    _add(found[file], member, *cells[1:])
    return found


def _add(schema: dict[str, Any], member: str, value: str, meaning: str, default: str) -> None:
    steps = member.replace("[]", ".[]").split(".")
    for step in steps:
        parent = schema
        parent.setdefault("type", "array" if step == "[]" else "object")
        if step == "[]":
            schema = parent.setdefault("items", {})
        elif step == "NAME":
            schema = parent.setdefault("additionalProperties", {})
        else:
            schema = parent.setdefault("properties", {}).setdefault(step, {})
            parent["additionalProperties"] = False
    text = re.sub(r"\[([^]]+)\]\([^)]+\)", r"\1", meaning)
    schema |= {"description": f"{text}. {'Required' if default == 'required' else f'Default: {default}'}."}
    schema |= _value(value)
    if default == "required":
        parent.setdefault("required", []).append(steps[-1])
    elif re.fullmatch(r"\d+|true|false", default):
        schema["default"] = json.loads(default)


def _value(text: str) -> dict[str, Any]:
    if bounds := re.fullmatch(r"(\d+) … (\d+)", text):
        return {"type": "integer", "minimum": int(bounds[1]), "maximum": int(bounds[2])}
    words = text.split(" or ")
    if all(word.startswith("`") for word in words):
        return {"type": "string", "enum": [word.strip("`") for word in words]}
    if not _TYPES.keys() >= set(words):
        raise SystemExit(f"The value {text!r} must be a range, literal texts, or some of: {', '.join(_TYPES)}")
    types = list(dict.fromkeys(_TYPES[word] for word in words))
    schema: dict[str, Any] = {"type": types if len(types) > 1 else types[0]}
    for word in _ITEMS.keys() & words:
        schema["items"] = {"type": _ITEMS[word]}
    return schema
