"""Reads a job's folder, and encrypts it.

- ``folder``: reads a job from a folder
- ``settings``: reads job.toml
- ``selection``: decides which files leave the machine
- ``foreign``: reads another party's folder, and runs nothing
- ``code``: describes a folder for the code digest of a grant
- ``python_packages``: collects the wheels and a project's own packages
- ``attachments``: secrets, packages, images and packs of small files
- ``regions``: the spelling of a job's regions
- ``digests``: hashes the files
- ``stamps``: tells that a file is unchanged
- ``bundling``: encrypts a folder while it is uploaded
"""
