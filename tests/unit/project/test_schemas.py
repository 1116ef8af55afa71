"""The reference's tables of members, and the schemas that are made from them, agree with the real parsers."""

from __future__ import annotations

import contextlib
import copy
import json
import re
import tomllib
from pathlib import Path

import jsonschema
import pytest
import yaml

from keyquorum.admin.collateral.folder import Folder
from keyquorum.admin.inbox.declaration import read_declaration
from keyquorum.cluster.profile import load_profile
from keyquorum.gateway import config as gateway
from keyquorum.jobs.folders.settings import read_settings
from keyquorum.jobs.services.folder import read_service
from keyquorum_admission import config as admission
from keyquorum_coordinator import config as coordinator
from keyquorum_core.errors import KeyquorumError
from keyquorum_core.joining.words import words_of
from keyquorum_custodian import config as custodian
from keyquorum_gpu_worker import config as worker
from keyquorum_gpu_worker.agent.settings import parse_settings
from scripts.reference.markdown import FOLDER, ROOT
from scripts.reference.schemas import schemas
from tests.support.client_world import the_world

SCHEMAS = schemas()
PARSERS = {
    "job.toml": lambda file: read_settings(file.parent),
    "service.toml": lambda file: read_service(file.parent),
    "cluster.yaml": lambda file: read_declaration(file.read_bytes()),
    "custodian.toml": lambda file: custodian.load_config(file.parent),
    "coordinator.toml": lambda file: coordinator.load_config(file.parent),
    "worker.toml": lambda file: worker.load_config(file.parent),
    "agent.toml": lambda file: parse_settings(file.read_bytes(), file.parent),
    "profile.toml": load_profile,
    "gateway.toml": lambda file: gateway.parse_config(file.read_bytes()),
    "collateral.toml": lambda file: Folder(file.parent),
    "admission.toml": admission.load_config,
}
NODE = {"cluster": "demo", "listen": "127.0.0.1:1"}
WITHOUT_EXAMPLE = {
    "custodian.toml": NODE | {"id": "ch-1", "jurisdiction": "CH", "admin_listen": "127.0.0.1:2", "metrics_listen": ""},
    "coordinator.toml": NODE | {"name": "main", "drills": {}},
    "gateway.toml": {
        "keys": {"demo": {"classification": "research"}},
        "callers": {"ci": {"token_sha256": "11" * 32, "keys": ["demo"], "actions": ["encrypt"]}},
    },
    "collateral.toml": {},
}
SECTIONS = {name: {} for name in ("nodes", "tdx", "az-snp-vtpm", "az-tdx-vtpm", "nitro", "nitro-tpm")}
SECTIONS["tpm2"] = {"ak_handle": "0x81010100", "pcrs": [0]}
READ_LATER = {("cluster.yaml", "quorum"), ("cluster.yaml", "workers"), ("cluster.yaml", "oldest_release")}
"""Members that the file's parser passes on, to those of rosters and inventories."""
PROBES = (True, 1, "x", ["x"], {})


def example(name):
    """The first example of a file in the reference."""
    text = "".join(page.read_text() for page in FOLDER.glob("*.md") if page.name != "gateway.md")
    block = re.search(rf"^##? {name}\n.*?```\w+\n(.*?)```", text, re.DOTALL | re.MULTILINE)[1]
    block = re.sub(r"WORDS-OF-[A-Z0-9-]+", words_of("00" * 32), block)
    digests = iter(["00" * 32, "00" * 32, "11" * 32])
    block = re.sub("(?<=sha256:)…", lambda _: next(digests), block)
    return yaml.safe_load(block) if name.endswith(".yaml") else tomllib.loads(block)


def toml(value):
    if isinstance(value, dict):
        return "{" + ", ".join(f"{json.dumps(name)} = {toml(each)}" for name, each in value.items()) + "}"
    return "[" + ", ".join(map(toml, value)) + "]" if isinstance(value, list) else json.dumps(value)


class File:
    """A valid file, and what the parser and the schema say about changed copies of it."""

    def __init__(self, name, folder):
        self.name, self.path, self.schema = name, folder / name, SCHEMAS[name]
        (folder / "signer.json").write_text("{}")
        if name == "profile.toml":
            the_world().write_profile(folder, "127.0.0.1:1")
            self.valid = tomllib.loads(self.path.read_text())
        else:
            self.valid = WITHOUT_EXAMPLE[name] if name in WITHOUT_EXAMPLE else example(name)
        if name == "worker.toml":
            self.valid |= SECTIONS

    def parse(self, document):
        lines = (f"{json.dumps(name)} = {toml(value)}\n" for name, value in document.items())
        self.path.write_text(json.dumps(document) if self.name.endswith(".yaml") else "".join(lines))
        return PARSERS[self.name](self.path)

    def parses(self, document):
        with contextlib.suppress(KeyquorumError):
            self.parse(document)
            return True
        return False

    def fits(self, document):
        return jsonschema.Draft7Validator(self.schema).is_valid(document)

    def changed(self, path, value):
        """None removes the member."""
        table = document = copy.deepcopy(self.valid)
        for step in path[:-1]:
            table = table[step]
        if value is None:
            table.pop(path[-1], None)
        else:
            table[path[-1]] = value
        return document

    def tables(self):
        """The path and the schema of each table in the valid file that has a fixed set of members."""
        waiting = [((), self.valid, self.schema)]
        while waiting:
            path, value, schema = waiting.pop()
            if (self.name, *path) in READ_LATER:
                continue
            if isinstance(value, list):
                waiting += [((*path, n), each, schema.get("items", {})) for n, each in enumerate(value)]
            elif isinstance(value, dict):
                members, other = schema.get("properties", {}), schema.get("additionalProperties") or {}
                waiting += [((*path, name), each, members.get(name, other)) for name, each in value.items()]
                if members:
                    yield path, schema

    def members(self):
        return [((*path, name), each) for path, table in self.tables() for name, each in table["properties"].items()]


@pytest.fixture(params=SCHEMAS)
def file(request, tmp_path, monkeypatch):
    monkeypatch.setenv("TOKEN", "a secret of the example")
    return File(request.param, tmp_path)


def test_the_example_is_valid(file):
    jsonschema.Draft7Validator.check_schema(file.schema)
    file.parse(file.valid)
    jsonschema.validate(file.valid, file.schema)


def test_the_reference_has_exactly_the_members_that_the_parser_knows(file):
    for path, table in file.tables():
        unknown = file.changed((*path, "unheard_of"), "x")
        assert not file.fits(unknown)
        with pytest.raises(KeyquorumError) as refused:
            file.parse(unknown)
        if path[:1] != ("secrets",):  # this refusal shows both forms of a secret
            known = set(refused.value.expected.removeprefix("only ").split(", "))
            unused = {"secret"} if path[:1] == ("files",) else set()  # the example's file has `data` instead
            assert known | unused == set(table["properties"]), f"{file.name}: see its table in docs/reference"


def test_the_schema_accepts_what_the_parser_accepts(file):
    for path, _ in file.members():
        if (file.name, *path) in READ_LATER:
            continue
        for value in (*PROBES, None):
            document = file.changed(path, value)
            assert file.fits(document) or not file.parses(document), (path, value)


def test_ranges_and_choices_are_those_of_the_parser(file):
    for path, member in file.members():
        low, high = member.get("minimum"), member.get("maximum")
        values = (low - 1, low, high, high + 1) if high else (*member["enum"], "x") if "enum" in member else ()
        for document in (file.changed(path, value) for value in values):
            assert file.fits(document) == file.parses(document), document


@pytest.mark.parametrize("name", ["job.toml", "service.toml", "custodian.toml", "coordinator.toml", "gateway.toml"])
def test_defaults_are_those_of_the_parser(name, tmp_path, monkeypatch):
    monkeypatch.setenv("TOKEN", "a secret of the example")
    file = File(name, tmp_path)
    with_default = [(path, member["default"]) for path, member in file.members() if "default" in member]
    assert with_default
    for path, default in with_default:
        given, left_out = (file.parse(file.changed(path, value)) for value in (default, None))
        assert getattr(given, "settings", given) == getattr(left_out, "settings", left_out), path


def test_the_examples_and_the_tutorials_fit_the_schemas():
    files = [(each.name, each.read_text()) for each in (ROOT / "examples").rglob("*.toml")]
    for page in (ROOT / "docs/tutorials").glob("*.md"):
        files += [(Path(path).name, text) for path, text in re.findall(r"```\w+\n# (\S+)\n([^`]*)", page.read_text())]
    known = [(name, text) for name, text in files if name in SCHEMAS]
    assert len(known) > 10
    for name, text in known:
        jsonschema.validate(yaml.safe_load(text) if name.endswith(".yaml") else tomllib.loads(text), SCHEMAS[name])
