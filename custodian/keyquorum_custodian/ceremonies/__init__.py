"""One custodian's part in key ceremonies, which an untrusted coordinator drives (docs/spec/ceremony.md).

- ``steps``: checks every message, and passes it to the module for its kind of ceremony
- ``make``: *generate* and *rotate*
- ``make_checks``: reasons to refuse a plan for a new epoch
- ``rebuild``: *repair* and *replace*
- ``destroy``: *destroy*
- ``consents``: takes back the consents to erasures that have failed
- ``context``: the keys, stores and checks that all steps use
- ``following``: applies the ledger's certificates, notices and erasures
- ``policy``: asks this custodian's own Cedar policies
- ``preview``: describes a ceremony to the operator who approves it
"""
