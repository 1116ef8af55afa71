"""The tools that make and check the manual notice what they should."""

from __future__ import annotations

import importlib
import inspect
import os
import re
import shutil
import subprocess
import sys

import pytest

from keyquorum_coordinator.metrics import CoordinatorMetrics
from keyquorum_custodian.metrics import CustodianMetrics
from scripts.reference import api, metrics
from scripts.reference.markdown import ROOT
from tests.support.tutorials import page as pages
from tests.support.tutorials import reader as readers
from tests.support.tutorials.output import comparable


def test_every_public_name_has_a_docstring():
    missing = []
    for module in map(importlib.import_module, ("keyquorum", *api.MODULES)):
        for name in module.__all__:
            value = getattr(module, name)
            functions = api.public_functions(value) if inspect.isclass(value) else {}
            missing += [f"{name}.{each}" for each, function in functions.items() if not inspect.getdoc(function)]
            # A dataclass without a docstring gets its signature as one.
            described = inspect.isclass(value) or inspect.isfunction(value)
            if described and (inspect.getdoc(value) or f"{name}(").startswith(f"{name}("):
                missing.append(name)
    assert missing == []


def test_the_page_of_metrics_has_those_of_real_processes():
    found = {each.name for folder in ("custodian", "coordinator") for each in metrics.made_in(folder)}
    suffixes = {"counter": "_total", "info": "_info"}
    for registry in (CustodianMetrics("ch-1", "CH").registry, CoordinatorMetrics().registry):
        served = {each.name + suffixes.get(each.type, "") for each in registry.collect()}
        assert len(served) > 10
        assert {name for name in served if name.startswith("keyquorum_")} <= found


@pytest.fixture
def build(tmp_path):
    """Builds a site of these pages with the project's settings."""
    shutil.copytree(ROOT / "scripts/site", tmp_path / "scripts/site")
    settings = re.sub(r"\nnav:\n(  .*\n)+", "\nnav: [docs/]\n", (ROOT / "mkdocs.yml").read_text())
    (tmp_path / "mkdocs.yml").write_text(settings.replace("nav: [docs/]", "nav: [docs/index.md, docs/]"))
    (tmp_path / "docs").mkdir()
    (tmp_path / "example").mkdir()
    (tmp_path / "example/main.py").write_text("")

    def build(index):
        (tmp_path / "docs/index.md").write_text(f"# All pages\n\n{index}\n")
        (tmp_path / "docs/page.md").write_text("# A page\n\n## job.toml: what it's for\n")
        command = [sys.executable, "-m", "mkdocs", "build"]
        environment = os.environ | {"NO_MKDOCS_2_WARNING": "1"}
        return subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False)

    return build


@pytest.mark.slow
def test_the_site_has_linked_files_and_loads_nothing_from_elsewhere(build, tmp_path):
    done = build("[a](page.md#jobtoml-what-its-for) [b](../example/)")
    assert done.returncode == 0, done.stderr
    assert (tmp_path / "build/site/example/main.py").exists()
    assert "//" not in "".join(
        re.findall(r'(?:src|href)="([^"]*)"', (tmp_path / "build/site/docs/page.html").read_text())
    )


@pytest.mark.slow
def test_the_site_reports_broken_links_and_lost_pages(build):
    done = build("[a](gone.md) [b](#nowhere) [c](../example/gone.py)")
    assert done.returncode == 1
    assert all(each in done.stderr for each in ("gone.md", "#nowhere", "gone.py", "- docs/page.md")), done.stderr


@pytest.mark.parametrize("page", sorted(pages.FOLDER.glob("[a-z]*.md")), ids=lambda page: page.stem)
def test_each_block_of_a_tutorial_is_run_or_says_why_not(page):
    assert len(pages.read_steps(page.read_text())) > 2


@pytest.mark.parametrize("text", ["```sh\nrm x\n```\n", "<!-- untill: x -->\n```console\n$ ls\n```\n"])
def test_a_block_cannot_escape_its_test_by_mistake(text):
    with pytest.raises(AssertionError):
        pages.read_steps(text)


def test_only_varying_values_may_differ():
    shown = "job orqeyrrs2h25rqp5vj7igjqfaf ran 2026-12-26 14:28:26 UTC: exit code 0, sha256:437b9b232b1d"
    again = "job   k6iczahqxclvtsuoiemezgulbq ran 2027-01-02 03:04:05 UTC: exit code 0, sha256:00aa9b232b1d\n\n"
    assert comparable(shown) == comparable(again) == comparable(f"it waits for a worker\n{again}")
    for other in (again.replace("code 0", "code 1"), again.replace("ran", "failed"), again + "warning: x\n"):
        assert comparable(shown) != comparable(other)


@pytest.mark.slow
def test_a_wrong_output_or_status_fails_and_can_be_rewritten(tmp_path, monkeypatch):
    monkeypatch.setattr(readers, "FOLDER", tmp_path)
    page = tmp_path / "page.md"
    page.write_text("```text\n# a/b\nnew\n```\n\n```console\n$ cd a; export N=1\n$ tail -$N b\nold\n```\n")
    with readers.Reader(tmp_path / "reader") as reader:
        with pytest.raises(AssertionError, match="printed\nnew"):
            reader.follow("page")
        reader.follow("page", rewrite=True)
        assert page.read_text().endswith("b\nnew\n```\n")
        reader.follow("page")
        page.write_text("```console\n$ false\n```\n")
        with pytest.raises(AssertionError, match="ended with 1"):
            reader.follow("page")
