"""Tests the manual: its links resolve, and its table of reason codes is complete."""

from __future__ import annotations

import re
import tomllib
from pathlib import Path

import pytest

from keyquorum_core.errors import Reason
from scripts.reference import trusted_code

ROOT = Path(__file__).parents[3]
PAGES = [*ROOT.glob("*.md"), *(ROOT / "docs").rglob("*.md")]
SOURCES = ("core", "protos", "runtime", "custodian", "coordinator", "client", "gpu_worker", "deploy", "scripts")


def anchors(page: Path) -> set[str]:
    """The anchors of a page's headings, as GitHub makes them."""
    text = re.sub(r"```.*?```", "", page.read_text(), flags=re.DOTALL)
    headings = re.findall(r"^#+ (.+)$", text, re.MULTILINE)
    return {re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-") for heading in headings}


@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_every_link_leads_somewhere(page: Path) -> None:
    text = re.sub(r"```.*?```|`[^`]*`", "", page.read_text(), flags=re.DOTALL)
    for target in re.findall(r"\]\(([^)\s]+)\)", text):
        if "://" in target or target.startswith("mailto:"):
            continue
        path, _, anchor = target.partition("#")
        found = (page.parent / path).resolve() if path else page
        assert found.exists(), target
        assert not anchor or anchor in anchors(found), target


@pytest.mark.slow
def test_pages_that_the_source_names_exist() -> None:
    files = [
        each for folder in SOURCES for kind in ("*.py", "*.proto", "*.yaml") for each in (ROOT / folder).rglob(kind)
    ]
    named = {(path, file) for file in files for path in re.findall(r"\bdocs/[\w/-]+\.md\b", file.read_text())}
    assert len(named) > 20
    assert [(path, str(file.relative_to(ROOT))) for path, file in sorted(named) if not (ROOT / path).exists()] == []


def test_every_page_is_reached_from_the_readme() -> None:
    reached, waiting = set[Path](), [ROOT / "README.md"]
    while waiting:
        page = waiting.pop()
        if page in reached or page.suffix != ".md" or not page.exists():
            continue
        reached.add(page)
        links = re.findall(r"\]\(([^)\s#]+)", page.read_text())
        waiting += [(page.parent / link).resolve() for link in links if "://" not in link]
    assert [str(page.relative_to(ROOT)) for page in (ROOT / "docs").rglob("*.md") if page not in reached] == []


def test_the_table_of_reason_codes_has_each_once() -> None:
    codes = re.findall(r"^\| `([A-Z_]+)`", (ROOT / "docs/reference/reason-codes.md").read_text(), re.MULTILINE)
    assert codes == sorted(Reason)


def test_messages_that_the_manual_quotes_exist() -> None:
    """A quotation is a reason code and words of its message, such as ``STORAGE … is full``."""
    source = "".join(file.read_text() for folder in SOURCES for file in (ROOT / folder).rglob("*.py"))
    source = re.sub(r'"\s*f?"', "", source)  # messages over several lines
    pages = (ROOT / "docs").rglob("*.md")
    codes = "|".join(Reason)
    quoted = [
        (page.name, words) for page in pages for words in re.findall(rf"`(?:{codes})(?: …)? ([^`]+)`", page.read_text())
    ]
    assert len(quoted) > 10
    assert [(page, words) for page, words in quoted if words not in source] == []


@pytest.mark.parametrize("role", ["core", "runtime", "custodian"])
def test_the_map_has_the_layers_of_the_import_contracts(role):
    contracts = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["importlinter"]["contracts"]
    (layers,) = (each["layers"] for each in contracts if re.fullmatch(f"layers of (the )?{role}", each["name"]))
    depth = {name: number for number, layer in enumerate(layers) for name in layer.split(" | ") if name != "__main__"}
    table = (ROOT / "docs/architecture.md").read_text().partition(f"### {role}\n")[2].partition("\n#")[0]
    named = re.findall(r"`(\w+)`", " ".join(row.split("|")[1] for row in table.strip().splitlines()))
    assert sorted(named) == sorted(depth)
    assert named == sorted(named, key=depth.get)


def test_the_guide_for_code_reviews_is_current_and_its_paths_exist() -> None:
    ((page, text),) = trusted_code.pages().items()
    assert page.read_text() == text
    for package, name in re.findall(r"`keyquorum_(\w+)/([^`]+)`", text):
        assert any((ROOT / package / f"keyquorum_{package}").glob(name)), name


def test_the_guide_for_code_reviews_needs_each_interface_and_its_implementation(tmp_path: Path) -> None:
    (tmp_path / "rule.py").write_text("class Clock(Protocol[T]):\n    now: Callable[[], int]\n")
    declared = trusted_code.interfaces_of(tmp_path)
    assert declared == ({"Clock": "rule.py"}, {}, {"Clock.now": "rule.py"})
    with pytest.raises(SystemExit, match="needs an entry for Clock"):
        trusted_code.dependency_table("protocol", declared.protocols, {})
    entries = {"Clock": trusted_code.Dependency("the time", "offload.py:WorkThread.now")}
    with pytest.raises(SystemExit, match=r"WorkThread\.now, which does not exist"):
        trusted_code.dependency_table("protocol", declared.protocols, entries)
