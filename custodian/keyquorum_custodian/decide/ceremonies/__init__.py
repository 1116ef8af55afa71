"""Decides whether this custodian takes part in a ceremony (docs/spec/ceremony.md).

- ``context``: the facts that these checks read, and what the views say about a key
- ``steps``: the checks before every step, and the permit
- ``making``: *generate* and *rotate*, which create an epoch
- ``rebuilding``: *repair* and *replace*, in which the custodian hands over seeds
- ``approval``: whether the admin must approve a plan, and has done so
- ``newcomers``: the custodians whose keys the admin has never approved
- ``destroying``: *destroy*, in which the custodian consents to an erasure
- ``policy``: this custodian's own Cedar policies
"""
