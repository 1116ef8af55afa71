"""One custodian's part in key ceremonies, which an untrusted coordinator drives (docs/spec/ceremony.md).

- ``steps``: has every message checked (``decide.ceremonies``), and passes it to the module for its kind of ceremony
- ``make``: *generate* and *rotate*
- ``rebuild``: *repair* and *replace*
- ``destroy``: *destroy*
- ``consents``: takes back the consents to erasures that have failed
- ``context``: the keys and stores that all steps use
- ``ledger_effects``: applies the ledger's certificates, notices and erasures
- ``preview``: describes a ceremony to the operator who approves it
"""
