"""keyquorum beside what people would use instead, as ratios of times in one run.

- ``table``: the rows, their targets, and the part ``peers``
- ``executor``: calls to a warm job, in turns with Dask
- ``tasks``: commands, files and jobs, in turns with Vault, age and ``cp``
"""
