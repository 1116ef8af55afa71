"""Custodians that have served under the protocol of release 0.2, and attacks on their migration."""
