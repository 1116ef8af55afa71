"""All code that makes this custodian behave wrongly in a drill, or trust a simulated vendor.

See docs/guides/operator/drills.md.

It is loaded at the first call of a drill that names a canary key of this custodian. It reaches releases and ceremonies
only through :mod:`keyquorum_custodian.canary`.

- ``calls``: answers the calls of a drill
- ``faults``: the faults that a drill injects
- ``simulated_worker``: judges the worker of the drill *firmware*
"""
