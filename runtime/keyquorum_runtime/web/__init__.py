"""Requests to other people's HTTP servers. Sizes and times are limited. Only ``public_software`` follows redirects.

- ``authorities``: whose certificates are trusted
- ``route``: how a URL is reached: directly, or through the proxy of the environment
- ``connection``: the HTTP client, on urllib3
- ``blocking``: one request with a deadline, in the caller's thread
- ``public_software``: reads package indexes and image registries
"""
