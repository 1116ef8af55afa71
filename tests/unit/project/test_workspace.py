"""Tests the workspace's own rules: the lock files, the versions, and that core is pure."""

from __future__ import annotations

import ast
import re
import tomllib
from graphlib import TopologicalSorter
from pathlib import Path

import grimp
import pytest

import keyquorum
import keyquorum_admission
import keyquorum_coordinator
import keyquorum_custodian
import keyquorum_gpu_worker

ROOT = Path(__file__).resolve().parents[3]


LOCKS = sorted([ROOT / "requirements.lock", *ROOT.glob("*/*.lock"), *ROOT.glob("deploy/*/*.lock")])


def entries(lock: Path) -> set[str]:
    return {entry.rstrip() for entry in re.split(r"\n(?=\S)", lock.read_text()) if entry.strip()}


def pins(lock: Path) -> set[str]:
    """Versions and hashes, without platforms: a tool of this checkout can need everywhere what a role needs on one."""
    return {re.sub(r" ; .*(?= \\)", "", entry) for entry in entries(lock)}


@pytest.mark.parametrize("lock", LOCKS, ids=lambda path: str(path.relative_to(ROOT)))
def test_the_locks_pin_and_hash_everything_and_name_no_index(lock: Path) -> None:
    text = lock.read_text()
    assert "://" not in text
    assert "index" not in text
    assert all(re.match(r"[a-z0-9._-]+(\[[a-z,]+\])?==\S+", entry) for entry in entries(lock))
    assert all("--hash=sha256:" in entry for entry in entries(lock))


def test_each_role_is_locked_to_what_the_tests_ran_with() -> None:
    roles = [path for path in LOCKS if path.name == "requirements.lock" and path.parent != ROOT]
    assert len(roles) == 5
    for lock in roles:
        assert pins(lock) < pins(ROOT / "requirements.lock")
        project = tomllib.loads((lock.parent / "pyproject.toml").read_text())["project"]
        names = {entry.partition("==")[0] for entry in entries(lock)}
        needed = {re.split(r"[\[=<>]", each)[0] for each in project["dependencies"]}
        assert {each for each in needed if not each.startswith("keyquorum")} <= names


def test_all_distributions_have_the_same_version() -> None:
    files = [*ROOT.glob("*/pyproject.toml"), *ROOT.glob("deploy/*/pyproject.toml")]
    projects = [tomllib.loads(file.read_text())["project"] for file in files]
    assert len(projects) == 9
    assert {each["version"] for each in projects} == {keyquorum.__version__}
    assert keyquorum_coordinator.__version__ == keyquorum_custodian.__version__ == keyquorum.__version__
    assert keyquorum_gpu_worker.__version__ == keyquorum_admission.__version__ == keyquorum.__version__
    needed = [text for each in projects for text in each.get("dependencies", ()) if text.startswith("keyquorum")]
    assert all(text.endswith(f"=={keyquorum.__version__}") for text in needed)


def test_each_distribution_links_to_the_one_readme_and_licence() -> None:
    """Some editors replace a link with a copy, which then becomes outdated in the wheel."""
    for project in (*ROOT.glob("*/pyproject.toml"), *ROOT.glob("deploy/*/pyproject.toml")):
        for name in ("README.md", "LICENSE"):
            assert project.with_name(name).resolve() == ROOT / name


CLOCKS_AND_FILES = {"now", "utcnow", "today", "open"}


@pytest.mark.slow
def test_core_reads_no_clock_and_opens_no_file() -> None:
    """import-linter forbids the modules. This checks what remains: builtins, and methods of permitted modules."""
    found = []
    for path in sorted((ROOT / "core" / "keyquorum_core").rglob("*.py")):
        for node in ast.walk(ast.parse(path.read_text())):
            if not isinstance(node, ast.Call):
                continue
            called = node.func
            if isinstance(called, ast.Name) and called.id == "open":
                found.append(f"{path.name}:{node.lineno} open")
            if (
                isinstance(called, ast.Attribute)
                and called.attr in CLOCKS_AND_FILES
                and isinstance(called.value, ast.Name)
                and called.value.id in ("datetime", "date", "time", "io")
            ):
                found.append(f"{path.name}:{node.lineno} {called.attr}")
    assert found == []


def _rows_of_the_threat_model() -> list[str]:
    text = (ROOT / "docs/reference/attacks.md").read_text()
    tables = re.findall(r"(?:^\|.*\|\n)+", text, re.MULTILINE)
    return [row for table in tables for row in table.splitlines()[2:]]


def _cited(text: str) -> list[Path]:
    names = re.findall(r"`([\w/]+\.py)`", text)
    return [ROOT / "tests" / name for name in names]


def test_every_claim_of_the_threat_model_names_tests_that_exist() -> None:
    rows = _rows_of_the_threat_model()
    assert len(rows) > 30
    assert [row for row in rows if not _cited(row.split("|")[-2])] == []
    assert [path for path in _cited((ROOT / "docs/reference/attacks.md").read_text()) if not path.exists()] == []


PACKAGES = ("core", "protos", "runtime", "custodian", "coordinator", "client", "gpu_worker")


def test_every_package_lists_its_modules() -> None:
    """This applies to packages whose docstring has a list. In the others, the names explain themselves."""
    wrong = {}
    for init in (path for package in PACKAGES for path in (ROOT / package).rglob("__init__.py")):
        listed = set(re.findall(r"^- ``(\w+)``: ", ast.get_docstring(ast.parse(init.read_text())) or "", re.MULTILINE))
        there = {each.stem for each in init.parent.iterdir() if each.suffix == ".py" or (each / "__init__.py").exists()}
        if listed and listed != there - {"__init__"}:
            wrong[str(init.relative_to(ROOT))] = listed ^ (there - {"__init__"})
    assert wrong == {}


@pytest.mark.slow
def test_no_modules_import_one_another_in_a_circle() -> None:
    """Imports for type checkers count, too."""
    graph = grimp.build_graph(*(path.name for package in PACKAGES for path in _roots(package)), cache_dir=None)
    imports = {module: graph.find_modules_directly_imported_by(module) for module in graph.modules}
    TopologicalSorter(imports).prepare()  # raises CycleError


def _roots(package: str) -> list[Path]:
    return [init.parent for init in (ROOT / package).glob("*/__init__.py")]


@pytest.mark.slow
def test_source_files_that_the_docs_name_exist() -> None:
    pages = [ROOT / "README.md", ROOT / "CONTRIBUTING.md", *(ROOT / "docs").rglob("*.md")]
    named = {(page.name, path) for page in pages for path in re.findall(r"`((?:\w+/)+\w+\.py)`", page.read_text())}
    there = [
        f"/{path.relative_to(ROOT)}"
        for folder in (*PACKAGES, "tests", "benchmarks", "scripts")
        for path in (ROOT / folder).rglob("*.py")
    ]
    assert [(page, path) for page, path in sorted(named) if not any(each.endswith(f"/{path}") for each in there)] == []


@pytest.mark.slow
def test_no_log_call_repeats_a_member_of_its_error():
    """``log(kind=…, **error.as_dict())`` raises, and only on a path that rarely runs."""
    members = keyquorum.KeyquorumError(keyquorum.Reason.INTERNAL, "").as_dict()
    repeated = [
        f"{path.relative_to(ROOT)}:{call.lineno}"
        for package in (*PACKAGES, "deploy")
        for path in (ROOT / package).rglob("*.py")
        if ".as_dict()" in (text := path.read_text())
        for call in ast.walk(ast.parse(text))
        if isinstance(call, ast.Call)
        and any(each.arg in members for each in call.keywords)
        and any(each.arg is None and ast.unparse(each.value).endswith(".as_dict()") for each in call.keywords)
    ]
    assert repeated == []


def test_no_two_public_classes_share_a_name() -> None:
    homes: dict[str, list[str]] = {}
    for package in set(PACKAGES) - {"protos"}:
        for path in (ROOT / package).rglob("*.py"):
            for name in re.findall(r"(?m)^class ([A-Z]\w*)", path.read_text()):
                homes.setdefault(name, []).append(str(path.relative_to(ROOT)))
    assert {name: paths for name, paths in homes.items() if len(paths) > 1} == {}
