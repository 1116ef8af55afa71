"""What every role does to join a cluster and to receive its documents (docs/spec/joining.md).

- ``memory``: what a member remembers on its disk
- ``board``: the connection to the coordinator's board
- ``member``: sends a request, and exchanges documents with the board
- ``dialogue``: the part of each ``join`` command that talks to a person
- ``install``: writes rosters and certificates where the roles read them
- ``differences``: what a document changes, for people
"""
