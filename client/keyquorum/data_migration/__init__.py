"""Moves everything that an owner has to the newest epochs, after a rotation or a change of custodians.

- ``methods``: the client's method, which finds what must move and decides when
- ``moves``: moves one stored data set, file, service or exported sealing key
- ``outcome``: what has moved, what waits, and what the owner must still do
"""
