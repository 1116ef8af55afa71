"""The declarations of the configuration files give tables and schemas that agree with the real parsers."""

from __future__ import annotations

import copy
import dataclasses
import json
import re
import tomllib
from pathlib import Path
from typing import Annotated

import jsonschema
import pytest
import yaml
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from keyquorum.addons.collateral.folder import CollateralFolder
from keyquorum.addons.gateway import config as gateway
from keyquorum.addons.prepare.pipeline import load_pipeline
from keyquorum.admin.proposals.declaration import read_declaration
from keyquorum.cluster.files.documents import load_document
from keyquorum.cluster.profile import load_profile
from keyquorum.jobs.folders.settings import read_settings
from keyquorum.services.folder import read_service
from keyquorum_admission import config as admission
from keyquorum_coordinator import config as coordinator
from keyquorum_core.encoding import setting_fields
from keyquorum_core.encoding.setting_fields import TEXT, ManualTable, SettingsTable, choice, integer, read_table
from keyquorum_core.encoding.strict_json import Fields
from keyquorum_core.errors import KeyquorumError, MalformedError
from keyquorum_core.joining.fingerprint_phrase import words_of
from keyquorum_core.offline.policy.controls import read_controls
from keyquorum_custodian import config as custodian
from keyquorum_gpu_worker import config as worker
from keyquorum_gpu_worker.services.settings import parse_settings
from scripts.reference import declaration, member_tables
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
    "collateral.toml": lambda file: CollateralFolder(file.parent),
    "admission.toml": admission.load_config,
    "controls.yaml": lambda file: read_controls(load_document(file.read_bytes(), file.name)),
    "pipeline.toml": load_pipeline,
}
PROBES = (True, 1, "x", ["x"], {})
READ_LATER = {("cluster.yaml", name) for name in ("quorum", "workers", "issuers", "oldest_release")}
"""Members that the file's parser passes on, to those of rosters, inventories and lists of members."""
NEEDED_BY_A_NEIGHBOUR = {
    "agent.toml": {"secret"},
    "profile.toml": {"state_dir"},
    "pipeline.toml": {"column", "bounds", "edges", "groups"},
}
"""Members that are required only together with another one."""
BOUNDED_BY_A_NEIGHBOUR = {"operator_threshold", "count"}
KINDS = {"do", "what"}
"""Members of a pipeline that choose which other members their table has."""
ALTERNATIVES = {"bins", "date", "prefix", "categories"}
"""A pipeline's column has only one of these."""
LARGEST_INTEGER = 2**53 - 1

NODE = {"cluster": "demo", "listen": "127.0.0.1:1"}
ISSUERS_KEY = ec.generate_private_key(ec.SECP256R1()).public_key()
SERVICE = {
    "issuer": "https://attest.example",
    "evidence": "az-snp-vtpm",
    "keys": [ISSUERS_KEY.public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo).decode()],
    "report_data_claim": "a",
    "measurement_claim": "b",
}
CUSTODIAN = {"id": "ch-1", "jurisdiction": "CH", "admin_listen": "127.0.0.1:2", "metrics_listen": ""}
CONTROL = {
    "description": "research",
    "inspection": {},
    "approvals": {"of": ["olga"], "count": 1},
    "quorum": {},
    "preparation": {},
}
WITHOUT_EXAMPLE = {
    "custodian.toml": NODE | CUSTODIAN | {"attestation_services": [SERVICE]},
    "coordinator.toml": NODE | {"name": "main", "drills": {}},
    "gateway.toml": {
        "keys": {"demo": {"classification": "research"}},
        "callers": {"ci": {"token_sha256": "11" * 32, "keys": ["demo"], "actions": ["encrypt"]}},
    },
    "collateral.toml": {},
    "controls.yaml": {
        "name": "mine",
        "title": "Mine",
        "classifications": {"research": CONTROL},
        "ceremonies": {name: {"operators": 1} for name in ("enrol", "rotate", "destroy")},
    },
}
SECTIONS = {name: {} for name in ("nodes", "tdx", "az-snp-vtpm", "az-tdx-vtpm", "nitro", "nitro-tpm")}
SECTIONS["tpm2"] = {"ak_handle": "0x81010100", "pcrs": [0]}
SECTIONS["service-tokens"] = {"services": [{"api": "program", "program": "a"}]}
WORKLOAD = {"acts_for": "team", "name": "ci", "issuer": "forge", "login": "127.0.0.1:2"}


def example(name):
    """The first example of a file in the reference."""
    text = "".join(page.read_text() for page in FOLDER.glob("*.md") if page.name != "gateway.md")
    block = re.search(rf"^##? {name}\n.*?```\w+\n(.*?)```", text, re.DOTALL | re.MULTILINE)[1]
    block = re.sub(r"WORDS-OF-[A-Z0-9-]+", words_of("00" * 32), block)
    digests = iter(["00" * 32, "00" * 32, "11" * 32])
    block = re.sub("(?<=sha256:)…", lambda _: next(digests), block)
    return yaml.safe_load(block) if name.endswith(".yaml") else tomllib.loads(block)


def without(document, *names):
    return {name: value for name, value in document.items() if name not in names}


def valid_documents(name, folder):
    """Together, they have each table of the file. Several are needed where members exclude each other."""
    if name in WITHOUT_EXAMPLE:
        return [WITHOUT_EXAMPLE[name]]
    if name == "pipeline.toml":
        blocks = re.findall(r"```toml\n(.*?)```", (FOLDER / "pipeline.md").read_text(), re.DOTALL)
        return [tomllib.loads(block) | {"input": {}} for block in blocks]
    if name == "profile.toml":
        the_world().write_profile(folder, "127.0.0.1:1")
        person = tomllib.loads((folder / name).read_text())
        cluster = without(person, "owner", "operator")
        return [person, *(cluster | {"workload": WORKLOAD | {"source": each}} for each in ("kubernetes", "spiffe"))]
    shown = example(name)
    if name == "worker.toml":
        return [shown | SECTIONS, without(shown, "sev-snp") | {"development": {"dir": "chip"}}]
    if name == "agent.toml":
        return [shown, shown | {"files": [{"secret": "TOKEN", "path": "token"}]}]
    return [shown]


def tables_with_members(name, schema, path=()):
    """The schema of each table that has a fixed set of members."""
    if not isinstance(schema, dict) or (name, *path) in READ_LATER:
        return
    if "properties" in schema:
        yield schema
    below = {"[]": schema.get("items"), "NAME": schema.get("additionalProperties"), **schema.get("properties", {})}
    for step, inner in below.items():
        yield from tables_with_members(name, inner, (*path, step))


def toml(value):
    if isinstance(value, dict):
        return "{" + ", ".join(f"{json.dumps(name)} = {toml(each)}" for name, each in value.items()) + "}"
    return "[" + ", ".join(map(toml, value)) + "]" if isinstance(value, list) else json.dumps(value)


class File:
    """A valid file, and what the parser and the schema say about changed copies of it."""

    def __init__(self, name, folder, valid):
        self.name = name
        self.path = folder / name
        self.schema = SCHEMAS[name]
        self.valid = valid

    def parse(self, document):
        lines = (f"{json.dumps(name)} = {toml(value)}\n" for name, value in document.items())
        self.path.write_text(json.dumps(document) if self.name.endswith(".yaml") else "".join(lines))
        return PARSERS[self.name](self.path)

    def refusal(self, document):
        try:
            self.parse(document)
        except KeyquorumError as error:
            return error
        return None

    def parses(self, document):
        return self.refusal(document) is None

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
        """The path and the schema of each member of those tables, and whether the schema requires it."""
        for path, table in self.tables():
            for name, member in table["properties"].items():
                if (self.name, *path, name) not in READ_LATER:
                    yield (*path, name), member, name in table.get("required", ())

    def asks_for(self, path):
        """The members that the parser asks for in this table."""
        unknown = self.changed((*path, "unheard_of"), "x")
        assert not self.fits(unknown)
        return set(self.refusal(unknown).expected.removeprefix("only ").split(", "))

    def members_asked_for(self):
        """Leaves out the members that the other ones of their table exclude."""
        asked = {path: self.asks_for(path) for path, _ in self.tables()}
        for path, member, _ in self.members():
            is_absent = self.changed(path, None) == self.valid
            if path[-1] in asked[path[:-1]] and not (is_absent and path[-1] in ALTERNATIVES):
                yield path, member


def files_of(name, folder):
    (folder / "signer.json").write_text("{}")
    return [File(name, folder, valid) for valid in valid_documents(name, folder)]


@pytest.fixture(params=SCHEMAS)
def files(request, tmp_path, monkeypatch):
    monkeypatch.setenv("TOKEN", "a secret of the example")
    return files_of(request.param, tmp_path)


def test_the_examples_are_valid(files):
    for file in files:
        jsonschema.Draft7Validator.check_schema(file.schema)
        file.parse(file.valid)
        jsonschema.validate(file.valid, file.schema)


def test_the_reference_has_exactly_the_members_that_the_parser_knows(files):
    name = files[0].name
    for table in tables_with_members(name, SCHEMAS[name]):
        places = [(file, path) for file in files for path, schema in file.tables() if schema is table]
        assert places, f"no example has the table with {list(table['properties'])}"
        known = set().union(*(file.asks_for(path) for file, path in places))
        if places[0][1][:1] != ("secrets",):  # this refusal shows both forms of a secret
            assert known == set(table["properties"]), f"{name}: a reader takes a setting that is not declared"


def test_the_schema_accepts_what_the_parser_accepts(files):
    for file in files:
        for path, _, _ in file.members():
            for value in (*PROBES, None):
                document = file.changed(path, value)
                assert file.fits(document) or not file.parses(document), (path, value)


def test_the_schema_requires_what_the_parser_misses(files):
    for file in files:
        for path, _, required in file.members():
            missed = f"member {path[-1]!r} is missing" in str(file.refusal(file.changed(path, None)))
            if missed and path[-1] not in NEEDED_BY_A_NEIGHBOUR.get(file.name, ()):
                assert required, path


def test_ranges_and_choices_are_those_of_the_parser(files):
    for file in files:
        for path, member in file.members_asked_for():
            if "maximum" in member:
                low, high = member["minimum"], member["maximum"]
                for document in (file.changed(path, value) for value in (low - 1, low, high, high + 1)):
                    assert file.fits(document) == file.parses(document), document
            elif "enum" in member:
                expected = file.refusal(file.changed(path, "x")).expected
                for listed in member["enum"]:
                    is_known = listed in expected if path[-1] in KINDS else file.parses(file.changed(path, listed))
                    assert is_known, (path, listed)
            elif member["type"] == "integer" and path[-1] not in BOUNDED_BY_A_NEIGHBOUR:
                assert file.parses(file.changed(path, LARGEST_INTEGER)), f"declare the range of {path}"


def settings_of(parsed):
    """Leaves out what differs between equal files: a digest of their bytes, and functions."""
    parsed = getattr(parsed, "settings", parsed)
    if dataclasses.is_dataclass(parsed):
        return without(
            {each.name: getattr(parsed, each.name) for each in dataclasses.fields(parsed)}, "sha256", "sources"
        )
    return parsed


def default_of(member):
    """A number, a truth value, or one text that the table quotes. None if the table describes the default in words."""
    quoted = re.search(r'Default: `"?([^`"]+)"?`\.$', member.get("description", ""))
    return member.get("default", quoted and quoted[1])


@pytest.mark.parametrize("name", sorted(SCHEMAS.keys() - {"cluster.yaml", "profile.toml", "collateral.toml"}))
def test_defaults_are_those_of_the_parser(name, tmp_path, monkeypatch):
    monkeypatch.setenv("TOKEN", "a secret of the example")
    compared = []
    for file in files_of(name, tmp_path):
        for path, member in file.members_asked_for():
            if (default := default_of(member)) is not None:
                given = file.parse(file.changed(path, default))
                left_out = file.parse(file.changed(path, None))
                assert settings_of(given) == settings_of(left_out), path
                compared.append(path)
    assert compared


def test_the_examples_and_the_tutorials_fit_the_schemas():
    files = [(each.name, each.read_text()) for each in (ROOT / "examples").rglob("*.toml")]
    for page in (ROOT / "docs/tutorials").glob("*.md"):
        files += [(Path(path).name, text) for path, text in re.findall(r"```\w+\n# (\S+)\n([^`]*)", page.read_text())]
    known = [(name, text) for name, text in files if name in SCHEMAS]
    assert len(known) > 10
    for name, text in known:
        jsonschema.validate(yaml.safe_load(text) if name.endswith(".yaml") else tomllib.loads(text), SCHEMAS[name])


class Toy(SettingsTable):
    port: Annotated[int, integer(1, 9)] = 7
    """Where it listens."""


class ToyLimit(SettingsTable):
    size: Annotated[int, integer(1, 9).named("max_size")] = 0
    """MiB of one upload."""
    unit: Annotated[str, choice("s", "m")] = ""
    """The unit of all
    times. Default: ``s``, or that of ``TOY_UNIT``."""
    owner: Annotated[str, TEXT, ManualTable("people")] = ""
    """Whose limit it is. Required."""


class LargerToy(Toy):
    home: Annotated[Path, setting_fields.path()] = Path("home")
    """Its folder."""
    limit: Annotated[ToyLimit | None, setting_fields.table(ToyLimit)] = None
    not_a_setting: int = 0


def test_one_declaration_gives_the_parser_and_the_rows():
    toy = read_table(LargerToy, Fields({"limit": {"max_size": 3}}, "toy.toml"), Path("/base"))
    assert (toy.port, toy.home, toy.limit.size) == (7, Path("/base/home"), 3)
    for wrong in ({"port": 10}, {"not_a_setting": 1}, {"limit": {"size": 3}}, {"limit": {"unit": "h"}}):
        with pytest.raises(MalformedError, match=r"toy\.toml"):
            read_table(LargerToy, Fields(wrong, "toy.toml"))

    tables = declaration.declared_file("toy.toml", "toy.md", LargerToy).tables
    assert {name: [(*row.names, row.meaning, row.default_words) for row in rows] for name, rows in tables.items()} == {
        "members": [
            ("port", "where it listens", "7"),
            ("home", "its folder", "`home`"),
            ("limit.max_size", "MiB of one upload", "none"),
            ("limit.unit", "the unit of all times", "`s`, or that of `TOY_UNIT`"),
        ],
        "people": [("limit.owner", "whose limit it is", "required")],
    }


def test_a_setting_needs_a_docstring():
    with pytest.raises(SystemExit, match=r"UndescribedToy\.port needs a docstring"):
        declaration.declared_file("toy.toml", "toy.md", UndescribedToy)


class UndescribedToy(SettingsTable):
    port: Annotated[int, integer(1, 9)] = 7


def test_a_declared_table_replaces_only_the_table_after_its_comment():
    declared = declaration.declared_file("toy.toml", "toy.md", Toy)
    comment = f'<!-- Generated by `make reference`: change "members" in {Path(__file__).relative_to(ROOT)}. -->\n'
    table = "\n| field | value | meaning | default |\n|---|---|---|---|\n| `port` | 1 … 9 | where it listens | 7 |\n"
    rest = "\nProse.\n\n| another table |\n"
    for old_table in ("", "\n| outdated |\n", table):
        assert member_tables.with_tables(comment + old_table + rest, declared) == comment + table + rest
    with pytest.raises(SystemExit, match="needs this line once"):
        member_tables.with_tables(rest, declared)


def test_the_pages_have_exactly_the_declared_tables():
    for page, text in member_tables.pages().items():
        assert text == (FOLDER / page).read_text(), "run `make reference`"
        assert text.count("| field | value |") == text.count("<!-- Generated"), f"{page} has an undeclared table"
