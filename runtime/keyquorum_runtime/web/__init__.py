"""Requests to other people's HTTP servers. Sizes and times are limited, and redirects are never followed.

- ``authorities``: whose certificates are trusted
- ``route``: how a URL is reached: directly, or through the proxy of the environment
- ``blocking``: one request, in the caller's thread
- ``streams``: requests with asyncio, on connections that can be used again
"""
