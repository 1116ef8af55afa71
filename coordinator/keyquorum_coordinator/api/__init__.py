"""The coordinator's gRPC services for clients and workers.

- ``handlers``: translates protobuf messages to domain values and back
- ``collateral``: passes the vendors' files on, and warns before they expire
- ``messages``: writes domain values as protobuf messages
- ``worker_messages``: writes the state of workers as protobuf messages
- ``call_limits``: limits how many calls run at the same time
- ``turning_away``: sends callers elsewhere while the coordinator is not ready
- ``access``: what each caller may do with a job and its artifacts
- ``requests``: carries out what owners and workers ask
- ``certificates``: renews callers' certificates, and refuses withdrawn ones
- ``certificate_watch``: warns about certificates that end soon
- ``changes``: entering changes in the ledger, and statements about them
- ``acting``: under which owner's name a caller acts
- ``tunnels``: admits custodians that have no open port
"""
