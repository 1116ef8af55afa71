"""A lying coordinator for every call.

- ``liar``: stands in front of a real coordinator and its board, and lies at one RPC
- ``accomplice``: a custodian that signs false statements for the liar
- ``handlers``: the errors that the client treats specially at a call
- ``stage``: a cluster behind the liar, its people, and what its custodians have on their disks
- ``scenes``: each method and command, and what must be true if it reports success
- ``custodian``: the reverse, one lying custodian behind an honest coordinator
"""
