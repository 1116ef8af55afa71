"""One rank of a job on several machines (docs/spec/ranks.md).

- ``meeting``: what the ranks tell each other through the coordinator, and how long this rank may run
- ``execution``: starts the program together with the others, and ends it with them
- ``parts``: the first rank joins the outputs and logs of all
- ``live_artifacts``: live logs with their rank, and checkpoints of one moment
"""
