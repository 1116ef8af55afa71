"""A custodian whose admin requires more signatures than the roster does."""

import re

from keyquorum_core.joining.documents import MEMBERS


def require_three_signatures(scene):
    scene.inbox("per").sign(scene.board.register.accepted[MEMBERS].digest)
    scene.deliver("ch-1")
    file = scene.root / "ch-1/custodian.toml"
    file.write_text(re.sub(r"(?m)^bulletin_threshold.*", "bulletin_threshold = 3", file.read_text()))
