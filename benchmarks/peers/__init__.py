"""keyquorum beside what people would use instead, as ratios of times in one run.

- ``table``: the rows, their targets, and the part ``peers``
- ``limits``: where the time of a key request and of a release goes, item by item
- ``tasks``: commands, files and jobs, in turns with Vault, age and ``cp``
"""
