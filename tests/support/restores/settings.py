"""What a restore keeps of a custodian's settings and rights."""

import json
import re

from keyquorum_core.changes.topics import Topic
from keyquorum_core.operators.bulletin import Bulletin, sign_bulletin
from keyquorum_core.policy.bundle import PolicyBundle
from keyquorum_custodian.config import CONFIG_NAME
from tests.support.restores.custodians import ME, offers, restore
from tests.support.scenes.changes import enter
from tests.support.scenes.restoring import back_up
from tests.support.scenes.transitions import DAY


def configure(committee, name, value):
    file = committee.directory(ME) / CONFIG_NAME
    file.write_text(re.sub(rf"(?m)^{name} = .*$", lambda _: f"{name} = {json.dumps(value)}", file.read_text()))


def policy(committee, version, files, signer):
    """It replaces the newest policy in the ledger of the first open custodian."""
    now, body = committee.clock.now, PolicyBundle.make("custodian", committee.ids, files).body()
    node = next(iter(committee.nodes.values()), None)
    newest = node and node.changes.newest(Topic("policy"))
    place = {"cluster_id": committee.roster.cluster_id, "replaces": newest.digest if newest else ""}
    return sign_bulletin(Bulletin("demo", "policy", version, now, now + DAY, body, **place), [signer])


def backed_up(scene):
    """Returns the call that restores the custodian to its present state."""
    enter(scene.committee, *offers(scene.committee))
    backup = back_up(scene.committee, ME)
    return lambda: restore(scene, backup)
