"""Several jobs at the same time (``run --jobs N``). Each has a process of its own, which alone holds its key.

- ``parent``: claims jobs, and gives each a share of the machine
- ``child``: the process that runs one of them
"""
