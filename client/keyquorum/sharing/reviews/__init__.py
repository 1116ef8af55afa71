"""The conversation between a grantee and a data's owner (docs/guides/owner/grants.md).

- ``methods``: the client's methods
- ``items``: what they return, and how it is shown
- ``code``: encrypts and reads the code of a request
"""
