"""Connections to the custodians.

- ``advice``: asks what the custodians' policies would refuse
- ``fanout``: asks all custodians at once, and ends as early as possible
- ``accepted_certificates``: the TLS certificates that custodians may have
- ``clock``: the coordinator's time, which a quorum can correct
- ``connection``: one custodian
- ``release_stream``: one ordered stream of release requests
- ``bounds``: bounds the numbers in custodians' messages
- ``circuit_breaker``: pauses calls to a custodian that fails repeatedly
- ``latency``: recent latency, for ranking and hedging
- ``quotas``: how much of their quotas owners have used
- ``roster_reports``: what custodians tell a new coordinator about their roster, before they accept its calls
- ``tunnels``: reaches custodians that have no open port
"""
