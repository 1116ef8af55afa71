"""Reads and writes the formats that all packages share.

- ``jcs``: canonical JSON (RFC 8785)
- ``strict_json``: parses untrusted JSON
- ``text_files``: text and TOML that people wrote
- ``plain_yaml``: YAML without values that have two readings
- ``record_fields``: declares the members of JSON records
- ``setting_fields``: declares the settings of configuration files
- ``transcript``: joins values unambiguously, for hashes and keys
- ``streams``: the interface of byte streams
- ``names``: which names are allowed
"""
