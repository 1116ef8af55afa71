"""Collects what a job brings in addition to the files of its folder.

- ``file``: a file for the bundle
- ``packs``: puts many small files into few large ones
- ``secrets``: reads the values of secrets
- ``packages``: finds, downloads and caches wheels
- ``image``: reads a container image
"""
