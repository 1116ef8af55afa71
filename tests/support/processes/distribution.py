"""Distributes the test files over processes. (``--dist loadgroup`` of xdist 3.8 has no effect with pytest 9.2.)"""

import re
import zlib
from functools import cache
from pathlib import Path

from xdist.scheduler import LoadFileScheduling

# In `make soak`, this file alone takes hours. Its tests are independent, so three processes share it.
_LONGEST = "tests/adversarial/cluster/test_lies_at_every_call.py"


class ByCluster(LoadFileScheduling):
    """Each file runs in one process. So do all files that share the end-to-end cluster, always in the same order."""

    def _split_scope(self, nodeid):
        file = super()._split_scope(nodeid)
        if file == _LONGEST and self.config.getoption("tier") == "release":
            return f"{file} {zlib.crc32(nodeid.encode()) % 3}"
        return "cluster" if shares_the_cluster(self.config.rootpath / file) else file


@cache
def shares_the_cluster(file: Path) -> bool:
    """Whether the file uses the fixture ``running`` of e2e/conftest.py, and not one of its own."""
    text = file.read_text() if file.parents[1].name == "e2e" else ""
    return re.search(r"[( ]running[:,)]", text) is not None and "def running(" not in text
