"""Whom an HTTPS client trusts. The rules are the same on every version of Python."""

from __future__ import annotations

import ssl


def trusting(pem: bytes | None = None) -> ssl.SSLContext:
    """A context that verifies a server's chain and name, with only the certificates in ``pem``, or else the system's.

    Raises :class:`ssl.SSLError` if ``pem`` has no certificate."""
    # With an empty text, Python would trust the system's authorities. Only comments can be other than ASCII.
    text = None if pem is None else pem.decode("ascii", "ignore") or "none"
    context = ssl.create_default_context(cadata=text)  # noqa: TID251
    # Python demands key identifiers and key usage, but many authorities of clusters, stores and proxies lack them.
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    return context
