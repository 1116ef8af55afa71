"""Makes a JSON Schema from each configuration file's declaration. A test compares it with the file's parser."""

from __future__ import annotations

import copy
import json
import re
from typing import Any

from scripts.reference.declaration import File, Members
from scripts.reference.files import FILES


def files() -> dict[str, str]:
    return {
        f"schemas/{name.partition('.')[0]}.json": json.dumps(schema, indent=2, ensure_ascii=False) + "\n"
        for name, schema in schemas().items()
    }


def schemas() -> dict[str, Any]:
    """The schemas by the name of their file."""
    return {file.name: _schema(file) for file in FILES}


def _schema(file: File) -> dict[str, Any]:
    schema = {"$schema": "http://json-schema.org/draft-07/schema#", "title": f"keyquorum's {file.name}"}
    named = [(name, members) for table in file.tables.values() for members in table for name in members.names]
    # A table comes before its settings, because its keywords would replace theirs.
    for name, members in sorted(named, key=lambda pair: pair[0].count(".")):
        _add(schema, name, members)
    return schema


def _add(schema: dict[str, Any], name: str, members: Members) -> None:
    steps = name.replace("[]", ".[]").split(".")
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
    schema["description"] = _description(members)
    # Files share their values, and a later member can add to this one's `items`.
    schema |= copy.deepcopy(dict(members.keywords))
    if members.required:
        parent.setdefault("required", []).append(steps[-1])
    elif not isinstance(members.default, str):
        schema["default"] = members.default


def _description(members: Members) -> str:
    without_links = re.sub(r"\[([^]]+)\]\([^)]+\)", r"\1", members.meaning)
    default = "Required" if members.required else f"Default: {members.default_words}"
    return f"{without_links}. {default}."
