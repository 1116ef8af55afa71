"""Distributes the test files over processes. (``--dist loadgroup`` of xdist 3.8 has no effect with pytest 9.2.)"""

import re
import zlib
from functools import cache
from pathlib import Path

from xdist.scheduler import LoadFileScheduling

# In `make soak`, this file alone takes hours. Its tests are independent, so three processes share it.
_LONGEST = "tests/adversarial/cluster/test_lies_at_every_call.py"


class ByCluster(LoadFileScheduling):
    """Each file runs in one process. So do all files that share a cluster, always in the same order."""

    def _split_scope(self, nodeid):
        file = super()._split_scope(nodeid)
        if file == _LONGEST and self.config.getoption("tier") == "release":
            return f"{file} {zlib.crc32(nodeid.encode()) % 3}"
        return shared_cluster(self.config.rootpath / file) or file


@cache
def shared_cluster(file: Path) -> str | None:
    """The fixture, if the file uses ``running`` of e2e/conftest.py, or copies the cluster of ``linked``."""
    text = file.read_text()
    if file.parents[1].name == "e2e" and re.search(r"[( ]running[:,)]", text) and "def running(" not in text:
        return "running"
    return "linked" if re.search(r"[( ]linked[,)]", text) else None
