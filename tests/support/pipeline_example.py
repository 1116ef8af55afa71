"""Sets up examples/pipeline as its user has it."""

import csv
import os
import shutil
import subprocess
import sys
from pathlib import Path

EXAMPLE = Path(__file__).parents[2] / "examples" / "pipeline"
TOKEN = "sesame"


def check_out(folder, layout):
    """Copies the example to ``folder/triage``, and installs ``hf``. Returns the copy and its user's variables."""
    copy = shutil.copytree(EXAMPLE, folder / "triage")
    subprocess.run([sys.executable, "-m", "uv", "sync", "-q", "--locked", "-p", sys.executable], cwd=copy, check=True)
    (folder / "bin").mkdir()
    (folder / "bin" / "hf").symlink_to(copy / ".venv" / "bin" / "hf")
    return copy, os.environ | {
        "PATH": f"{folder / 'bin'}:{Path(sys.executable).parent}:{os.environ['PATH']}",
        "KEYQUORUM_PROFILE": str(layout.profile),
        "KEYQUORUM_PASSPHRASE": layout.owner_passphrase.read_text().strip(),
        "KEYQUORUM_KEY": "demo",
        "API_TOKEN": TOKEN,
        "HF_HOME": str(folder / "hub"),
        "HF_HUB_ETAG_TIMEOUT": "300",  # its HTTP library fails on a very large value
    }


def held_out():
    """The text and team of each ticket on which the model is not trained."""
    with open(EXAMPLE / "home" / "tickets.csv", newline="", encoding="utf-8") as table:
        rows = list(csv.DictReader(table))
    customers = list(dict.fromkeys(row["customer"] for row in rows))[::4]
    return [(row["text"], row["team"]) for row in rows if row["customer"] in customers]
