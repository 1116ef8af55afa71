"""Certificates, and the encrypted connections that use them.

- ``certificates``: issues and reads TLS certificates
- ``pairs``: a certificate with its key, and their dates
- ``connections``: encrypted connections
- ``dialing``: reaches a server directly or through a proxy
- ``channels``: a channel whose certificates can change
- ``tls_files``: the TLS identity of a process, from files that may change
- ``caller_tls``: the TLS connection of an owner, operator or worker
- ``coordinator_choice``: which coordinator a caller tries next
- ``expiry``: says when certificates and rosters end
- ``roster_expiry``: says when a roster and its certificates end
"""
