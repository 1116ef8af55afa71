"""File formats that several vendors' packages use.

- ``base64url``: URL-safe base64
- ``cbor``: a strict reader for CBOR
- ``unverified_roots``: finds certificates and vendors' roots, without verification
- ``collateral_files``: the dates of each kind of collateral
- ``der``: a strict reader for DER
- ``jwt``: JSON Web Tokens and their keys
- ``reference_fields``: members that several sections of the reference values have
- ``tcg_event_log``: event logs of firmware, in the TCG's form
- ``x509_files``: loads X.509 certificates and revocation lists from PEM or DER
- ``x509_guard``: handles the errors and warnings of the parser for X.509 certificates
"""
