"""Every method and command of the client: either a scene that uses it, or a run that shows that it makes no RPC.

A *way* is a method or a command, as a function of the :class:`Person` that uses it. It reports success by returning.
One with other arguments has them in its name: ``cluster apply --wait``.

- ``common``: the kinds of scenes, and the steps that several subjects share
- ``keys``: keys, their epochs and small secrets
- ``files``: encrypted files and data notices
- ``data_sets``: data sets and grants
- ``services``: services
- ``revocations``: the operators' revocations
- ``people``: approvals, transfers and teams
- ``jobs``: jobs and their results
- ``operators``: the inbox, joining, collateral, repairs, drills, and a custodian's new keys
- ``harmless``: what only shows or changes the coordinator's own state
- ``excused``: the methods and commands that make no RPC
"""

from tests.support.lies.scenes.data_sets import DATA_SETS
from tests.support.lies.scenes.files import FILES
from tests.support.lies.scenes.harmless import HARMLESS
from tests.support.lies.scenes.jobs import JOBS
from tests.support.lies.scenes.keys import KEYS
from tests.support.lies.scenes.operators import OPERATORS
from tests.support.lies.scenes.people import APPROVALS, TEAMS, TRANSFERS
from tests.support.lies.scenes.revocations import REVOCATIONS
from tests.support.lies.scenes.services import SERVICES

_OF_OWNERS = (*FILES, *DATA_SETS, *SERVICES, *TRANSFERS, *APPROVALS, *TEAMS, *JOBS)
SCENES = {name: each for each in (*KEYS, *REVOCATIONS, *_OF_OWNERS, *HARMLESS, *OPERATORS) for name in each.ways}
