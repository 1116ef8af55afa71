"""``keyquorum-coordinator serve``. All files are checked before the coordinator listens.

- ``lock``: the lock of the folder
- ``parts``: builds the parts, and connects them
- ``listener``: the gRPC server and its services
- ``availability``: whether the coordinator is ready
- ``readiness_path``: tells that to load balancers
- ``main_port``: closes the connections of a coordinator that is not ready
- ``former_operators``: refuses the orders of operators who have left the roster
- ``upkeep``: the work in the background
- ``running``: starts and stops all of these
"""

from keyquorum_coordinator.server.lock import lock_folder
from keyquorum_coordinator.server.running import CoordinatorServer, serve

__all__ = ["CoordinatorServer", "lock_folder", "serve"]
