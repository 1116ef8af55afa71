"""Drives key ceremonies. Custodians check every step themselves.

- ``manager``: starts, resumes, lists and cancels ceremonies
- ``takeover``: when one of several coordinators resumes a ceremony
- ``driver``: the common part of all kinds
- ``make``: *generate* and *rotate*
- ``pipelining``: saves round trips to a distant custodian
- ``rebuild``: *repair* and *replace*
- ``destroy``: *destroy*
- ``scheduled_plans``: plans that a key's own policy orders
- ``learning``: adds the epochs that the database lacks
- ``lost_epochs``: finds the epochs that only the ledger still has
- ``maintenance``: due rotations, repairs and erasures
"""
