"""Writes the present output into the named tutorials, or into all. It needs SOPS, real evidence and namespaces."""

import sys
import tempfile
from pathlib import Path

from tests.support.tutorials.page import FOLDER
from tests.support.tutorials.reader import Reader

ALONE, FIRST = "first-cluster", "first-job"

names = sys.argv[1:] or sorted(page.stem for page in FOLDER.glob("*.md") if page.stem != "README")
later = [name for name in names if name not in (ALONE, FIRST)]
for session in ([FIRST, *later] if later or FIRST in names else [], [ALONE] if ALONE in names else []):
    with tempfile.TemporaryDirectory() as folder, Reader(Path(folder), {"sops", "evidence"}) as reader:
        for name in session:
            if name == "variational-loop":
                reader.install("scipy")
            reader.follow(name, rewrite=True)
            print(f"wrote {name}.md")
