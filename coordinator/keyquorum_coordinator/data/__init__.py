"""Owners' data, as far as the coordinator knows it.

- ``notices``: passes on to custodians which files depend on an epoch
"""
