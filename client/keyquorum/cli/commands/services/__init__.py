"""The commands for services.

- ``connect``: a local port that leads to a service
- ``service``: creates and revokes services
"""
