"""Opens an owner's data from the custodians' backups, without a cluster (docs/spec/recovery.md).

- ``file``: the file that carries a request or an answer
- ``items``: what an owner can ask for
- ``request``: the owner's signed request
- ``answer``: one backup's shares for a request
- ``combining``: makes keys of several answers
"""
