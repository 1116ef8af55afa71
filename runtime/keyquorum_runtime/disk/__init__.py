"""Reads and writes files.

- ``files``: reads small files, and TOML
- ``atomic``: writes files atomically
- ``new_folders``: creates a node's folder completely or not at all
- ``outputs``: replaces an output, but no keys or encrypted data
- ``uncached``: writes bulk bytes past the kernel's cache
- ``file_stamps``: detects that a file has changed
- ``space``: how full a disk is
- ``data_sets``: decrypts a data set into a file or folder
"""
