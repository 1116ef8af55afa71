"""Each program takes ``cuda`` or ``cpu`` as its first argument, and reports its result as a line of JSON."""

import json
import sys

DEVICE, *ARGUMENTS = sys.argv[1:]


def report(**values):
    print("REPORT", json.dumps(values), flush=True)
