"""Collects a job's attachments: the secrets, packages and image that it needs in addition to its folder.

- ``file``: a file for the bundle
- ``packs``: puts many small files into few large ones
- ``secrets``: reads the values of secrets
- ``cache``: what is kept on this machine for the next job
- ``packages``: finds, downloads and caches wheels
- ``pinned_file``: the temporary file with the pinned requirements, which contains no passwords
- ``pip_sources``: makes uv use the indexes that pip uses
- ``pins``: reads pinned requirements without resolving them
- ``image``: reads a container image
- ``gzip_index``: reads a compressed archive from any position
"""
