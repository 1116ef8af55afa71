"""Builds one OCI image for each role: ``make images`` (docs/guides/setup/deployment.md).

- ``__main__``: the command
- ``roles``: what each image contains and runs
- ``build``: makes the base and the images with mmdebstrap and buildah
- ``role_files``: installs a role's pinned packages into a folder
- ``archive``: writes an image as one file
"""
