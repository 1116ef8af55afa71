"""Builds a complete custodian from its folder, without a network. The server and the tests use it.

- ``folder``: checks that the roster, the keystore and the certificate fit together
- ``parts``: opens the parts, and connects them
- ``running``: the open custodian, and the warnings for its admin
"""

from keyquorum_custodian.node.folder import load_roster
from keyquorum_custodian.node.running import CustodianNode, assemble, open_node
from keyquorum_custodian.trust.bulletins import BULLETIN_KINDS

__all__ = ["BULLETIN_KINDS", "CustodianNode", "assemble", "load_roster", "open_node"]
