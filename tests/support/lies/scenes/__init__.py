"""Every method and command of the client: either a scene that uses it, or the reason why it needs none.

A *way* is a method or a command, as a function of the :class:`Person` that uses it. It reports success by returning.

- ``common``: the kinds of scenes, and the steps that several subjects share
- ``keys``: keys, their epochs and small secrets
- ``files``: encrypted files and data notices
- ``data_sets``: data sets and grants
- ``services``: services
- ``revocations``: the operators' revocations
- ``people``: approvals, transfers and teams
- ``jobs``: jobs and their results
- ``excused``: the methods and commands without a scene
"""

from tests.support.lies.scenes.data_sets import DATA_SETS
from tests.support.lies.scenes.files import FILES
from tests.support.lies.scenes.jobs import JOBS
from tests.support.lies.scenes.keys import KEYS
from tests.support.lies.scenes.people import APPROVALS, TEAMS, TRANSFERS
from tests.support.lies.scenes.revocations import REVOCATIONS
from tests.support.lies.scenes.services import SERVICES

SCENES = {
    name: scene
    for scene in (*KEYS, *FILES, *DATA_SETS, *SERVICES, *REVOCATIONS, *TRANSFERS, *APPROVALS, *TEAMS, *JOBS)
    for name in scene.ways
}  # fmt: skip
