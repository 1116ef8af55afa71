"""keyquorum beside what people would use instead, as ratios of times in one run.

- ``table``: the rows, their targets, and the part ``peers``
- ``tasks``: commands, files and jobs, in turns with Vault, age and ``cp``
"""
