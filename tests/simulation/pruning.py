"""The step after which custodians have deleted the records of old releases."""

import shutil
import sqlite3
from contextlib import closing
from pathlib import Path
from tempfile import TemporaryDirectory

from keyquorum_custodian.config import load_config
from keyquorum_custodian.release.pruning import KEPT_SECONDS
from tests.simulation.faults import heal
from tests.simulation.kernel import clock
from tests.simulation.stories import step

_UNTIL_NEXT_PRUNING = 301


@step("pruning")
def prune(history):
    """All machines stand still for over an hour. Once the ledger is cosigned again, the custodians' loops prune."""
    heal(history)
    clock.run(5)  # running jobs end
    before = _stored_releases(history.cluster)
    for seconds in (KEPT_SECONDS + 600, _UNTIL_NEXT_PRUNING):
        history.faults.add(("suspension", ""))
        clock.now += seconds
        heal(history)
        clock.run(5)
    history.narrate(f"The custodians have pruned {before - _stored_releases(history.cluster)} records")


def _stored_releases(cluster):
    """Reads copies, because a running custodian locks its keystore."""
    count = 0
    for name in cluster.custodians:
        file = load_config(Path(name)).keystore
        with TemporaryDirectory(dir=".") as folder:
            for part in file.parent.glob(f"{file.name}*"):
                shutil.copy(part, folder)
            with closing(sqlite3.connect(Path(folder, file.name))) as keystore:
                count += keystore.execute("SELECT count(*) FROM releases").fetchone()[0]
    return count
