"""The messages of key ceremonies, and the rules that custodians apply to them (docs/spec/ceremony.md).

- ``plan``: the signed order for a ceremony
- ``statements``: the base class of the statements that custodians sign
- ``states``: the states of a ceremony, and the allowed moves
- ``make``: the messages of *generate* and *rotate*
- ``parts``: the seed parts that custodians send each other
- ``rebuild``: the messages of *repair* and *replace*
- ``destroy``: the messages of *destroy*
- ``checks``: which custodians must take part, and what they must agree on
- ``key_policy``: lease, rotation and retention of a key
- ``single_operator_changes``: the changes to a key that one operator may order alone
- ``certified``: verifies epoch certificates
"""
