"""Says what this custodian would release, without releasing anything (docs/spec/outlook.md).

Nothing here touches a seed, and the gate uses none of its results.

- ``expiries``: what keeps it from releasing anything, and what will on which date
- ``stored_subjects``: reads the signed documents of a data set, grant or service
- ``workers``: the workers that its documents would accept
- ``evaluation``: asks the gate's checks about one subject
- ``verdicts``: keeps subjects and verdicts, and answers a question about many
"""
