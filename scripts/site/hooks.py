"""Hooks for MkDocs. The pages are written for a reader of the repository, and these hooks adapt the site to them.

The site has the repository's paths, so each relative link stays as it is. A file outside ``docs/`` is part of the site
if a page links it. A linked folder gets a page that lists its files.
"""

from __future__ import annotations

import posixpath
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files, InclusionLevel
from mkdocs.structure.pages import Page

_ASSETS = Path(__file__).parent / "assets"
_CODE = r"```.*?```|`[^`\n]*`"
_LINK = re.compile(rf"{_CODE}|\]\((?P<path>[^)\s#:]+)(?P<anchor>#[^)\s]*)?\)", re.DOTALL)
_INDEX = "README.md"
_UNSEARCHED = ("docs/adr/",)
"""Decisions describe the product of their day, so the search leaves them out."""
_SEARCHED_LAST = ("docs/spec/", "docs/reference/api/")


def on_config(config: MkDocsConfig) -> None:
    config.mdx_configs["toc"]["slugify"] = _anchor
    config.nav = _expanded(config.nav or [], list(_listed("docs/index.md", _root(config), {})))


def on_files(files: Files, config: MkDocsConfig) -> Files:
    root = _root(config)
    site = Files(each for each in files if each.src_dir != config.docs_dir)  # the theme's
    for asset in _ASSETS.iterdir():
        site.append(File.generated(config, f"assets/{asset.name}", abs_src_path=str(asset)))

    waiting = [*root.glob("*.md"), *(each for each in (root / "docs").rglob("*") if each.is_file())]
    while waiting:
        source = waiting.pop()
        path = (source / _INDEX if source.is_dir() else source).relative_to(root).as_posix()
        if path in site.src_uris:
            continue
        if (root / path).exists():
            file = File(path, str(root), config.site_dir, use_directory_urls=False)
        else:
            file = File.generated(config, path, content=_listing(source, root))
        in_manual = (root / path).exists() and (path.startswith("docs/") or "/" not in path)
        file.inclusion = InclusionLevel.INCLUDED if in_manual else InclusionLevel.NOT_IN_NAV
        site.append(file)
        if file.is_documentation_page():
            # MkDocs itself reports the links that lead nowhere.
            linked = (root / each for each in _links(file.content_string, path))
            waiting += [each for each in linked if each.exists() and ".." not in each.relative_to(root).parts]
    return site


def on_page_markdown(markdown: str, page: Page, config: MkDocsConfig, files: Files) -> str:
    def to_index(link: re.Match[str]) -> str:
        if not link["path"] or not (_root(config) / posixpath.dirname(page.file.src_uri) / link["path"]).is_dir():
            return link[0]
        return f"]({posixpath.join(link['path'], _INDEX)}{link['anchor'] or ''})"

    if page.file.src_uri.startswith(_UNSEARCHED):
        page.meta["search"] = {"exclude": True}
    elif page.file.src_uri.startswith(_SEARCHED_LAST):
        page.meta["search"] = {"boost": 0.3}
    return _LINK.sub(to_index, markdown)


def _root(config: MkDocsConfig) -> Path:
    return Path(config.docs_dir).parent


def _anchor(heading: str, separator: str) -> str:
    """A heading's anchor, as GitHub makes it."""
    return re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", separator)


def _links(text: str, page: str) -> Iterator[str]:
    """The targets of a page's relative links, as paths from the repository's root."""
    for link in _LINK.finditer(text):
        if link["path"]:
            yield posixpath.normpath(posixpath.join(posixpath.dirname(page), link["path"]))


def _listing(folder: Path, root: Path) -> str:
    names = sorted(each.name for each in folder.iterdir() if not each.name.startswith((".", "__pycache__")))
    return f"# {folder.relative_to(root).as_posix()}\n\n" + "".join(f"- [`{name}`]({name})\n" for name in names)


def _listed(index: str, root: Path, found: dict[str, None]) -> dict[str, None]:
    """Adds the pages that an index links, in its order. A README.md in ``docs/`` is an index too, and so is a page with
    a folder of the same name."""
    for path in _links((root / index).read_text("utf-8"), index):
        below = path.startswith(posixpath.dirname(index))
        if below and path.endswith(".md") and path not in found and (root / path).exists():
            found[path] = None
            if path.startswith("docs/") and (path.endswith(_INDEX) or (root / path).with_suffix("").is_dir()):
                _listed(path, root, found)
    return found


def _expanded(entries: list[Any], unplaced: list[str]) -> list[Any]:
    """The navigation of mkdocs.yml, with the ``unplaced`` pages of each folder in its place."""
    result: list[Any] = []
    for entry in entries:
        if isinstance(entry, dict):
            ((title, inner),) = entry.items()
            pages = _expanded(inner if isinstance(inner, list) else [inner], unplaced)
            if pages:
                result.append({title: pages[0] if pages == [inner] else pages})
            continue
        pages = [path for path in unplaced if path.startswith(entry)] if entry.endswith("/") else [entry]
        unplaced[:] = [path for path in unplaced if path not in pages]
        result += sorted(pages, key=lambda path: path != entry + _INDEX)
    return result
