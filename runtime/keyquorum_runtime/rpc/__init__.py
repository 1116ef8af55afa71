"""Calls between roles over gRPC.

- ``errors``: sends errors over gRPC, and reads them
- ``guard``: checks which roles may call each RPC
- ``key_exchange``: refuses calls without the post-quantum key exchange
- ``dispatch``: makes a server accept calls with less work
- ``unverified``: the type of what only the coordinator says
- ``retry``: waits between attempts to reach a peer
- ``turning_away``: how a coordinator that is not ready sends a caller elsewhere
- ``read_ahead``: reads a stream ahead of its consumer
- ``sending``: sends a stream, and keeps the refusal of a server that ends it early
- ``fencing``: the term that tells a coordinator from the one that it has replaced
- ``paging``: divides long lists into several answers
- ``changes``: questions about the ledger's changes as messages
"""
