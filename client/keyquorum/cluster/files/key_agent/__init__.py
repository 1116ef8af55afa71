"""The keeper: a process that holds one unlocked key file for a limited time, and signs and opens for its user.

It never gives out a private key. It runs only on Linux. Exact rules: docs/spec/keeper.md.

- ``wire``: where its socket is, who may use it, and its messages
- ``process``: the keeper itself
- ``calls``: starts, lists and ends keepers, and stands in for the keys that they hold
"""
