"""Channels between callers and running jobs or services.

- ``service``: who may wait, and who may call
- ``switchboard``: joins their streams
"""
