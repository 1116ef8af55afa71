"""Writes the generated pages and tables of the manual, and deletes the pages that are no longer generated."""

from __future__ import annotations

import argparse
import sys

from scripts.reference import api, commands, figures, member_tables, metrics, schemas, trusted_code
from scripts.reference.markdown import FOLDER, ROOT

_OWN_FOLDERS = ("api", "commands", "schemas")


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--check", action="store_true", help="compare with the committed files and change nothing")
    check = parser.parse_args().check

    made = commands.pages() | api.pages() | metrics.pages() | schemas.files() | member_tables.pages()
    wanted = {FOLDER / name: text for name, text in made.items()}
    wanted |= figures.pages() | trusted_code.pages()
    changed = [path for path, text in wanted.items() if not path.exists() or path.read_text("utf-8") != text]
    left_over = [path for folder in _OWN_FOLDERS for path in (FOLDER / folder).glob("*") if path not in wanted]
    if check:
        for path in (*changed, *left_over):
            print(f"{path.relative_to(ROOT)} is not current. Run `make reference` and commit.", file=sys.stderr)
        return int(bool(changed or left_over))
    for path in changed:
        path.parent.mkdir(exist_ok=True)
        path.write_text(wanted[path], "utf-8")
    for path in left_over:
        path.unlink()
    return 0


if __name__ == "__main__":
    sys.exit(main())
