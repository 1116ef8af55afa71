"""``python -m tests.support.life FOLDER STEP...``, with the variables of a moved clock. ``live`` runs it that way.

A step is ``fill``, ``use`` or the name of an event.
"""

import os
import signal
import sys
import tempfile
import time
from pathlib import Path

from tests.support.life import things
from tests.support.life.events import EVENTS
from tests.support.life.site import Site

STEPS = {"fill": things.fill, "use": things.use_all, **EVENTS}


def main(folder, *steps):
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with tempfile.TemporaryDirectory() as scratch, Site(Path(folder), Path(scratch)) as site:
        os.environ |= {f"XDG_{kind}_HOME": f"{scratch}/{kind}" for kind in ("STATE", "CACHE", "CONFIG")}
        for step in steps:
            began = time.monotonic()
            STEPS[step](site)
            print(f"{step}: {time.monotonic() - began:.1f} s", flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
