"""Data sets: data that is sealed to a quorum (docs/data-sets.md).

- ``methods``: the client's methods for sealing keys and grants
- ``sources``: reads a file or folder as one stream, from any position
- ``sealing``: seals data without a network, and resumes
- ``file``: reads a ``.kqs`` file, and replaces its header
- ``blocking``: lets a data key's blocking methods ask the custodians
- ``grants``: finds the data sets that a job names, and describes grants
- ``packed``: jobs that are packed without a network, and their results
- ``sections``: the file format of packed jobs and their results
- ``opening``: gets sealing keys, and the key of the owner's data set from the custodians
"""
