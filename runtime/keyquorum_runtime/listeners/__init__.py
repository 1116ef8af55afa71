"""Addresses to listen on, and listeners for HTTP.

- ``ports``: parses addresses and chooses free ports
- ``http_listener``: serves HTTP next to other work
- ``witness_http``: serves a witness of the ledger over HTTP
- ``tunnel``: what both ends of a custodian's tunnel share
"""
