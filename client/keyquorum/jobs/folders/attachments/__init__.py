"""Collects a job's attachments: the secrets, packages and image that it needs in addition to its folder.

- ``file``: a file for the bundle
- ``packs``: puts many small files into few large ones
- ``secrets``: reads the values of secrets
- ``cache``: what is kept on this machine for the next job
- ``packages``: finds, downloads and caches wheels
- ``wheel_hosts``: notes where each wheel has come from
- ``target``: the worker's Python and processor
- ``installers``: runs pip and uv
- ``uv_project``: asks uv which packages a project needs
- ``own_packages``: builds a project's own packages, and installs them into the job's files
- ``pinned_file``: the temporary file with the pinned requirements, which contains no passwords
- ``pip_sources``: makes uv use the indexes that pip uses
- ``pins``: reads pinned requirements without resolving them
- ``image``: reads a container image
- ``registry``: reads an image in a public registry
- ``gzip_index``: reads a compressed archive from any position
"""
