"""Whether this custodian takes part in a ceremony: gives seeds, or consents to an erasure (docs/spec/ceremony.md).

- ``context``: what these checks know, and what the views say about a key
- ``steps``: the checks before every step, and the permit
- ``making``: *generate* and *rotate*
- ``rebuilding``: *repair* and *replace*, in which seeds leave
- ``approval``: whether its admin must approve a plan, and has
- ``newcomers``: the keys that this custodian's admin has never approved
- ``destroying``: *destroy*, in which a consent leaves
- ``policy``: this custodian's own Cedar policies
"""
