"""Adds the seconds in the file ``$MOVED_CLOCK`` to :func:`time.time`, from which the product reads every date.

Other clocks stay as they are: gRPC gives its deadlines to the kernel, whose clock does not move.
"""

import os
import struct
import time
from pathlib import Path

_file, _real = Path(os.environ["MOVED_CLOCK"]), time.time
time.time = lambda: _real() + struct.unpack("q", _file.read_bytes())[0]
