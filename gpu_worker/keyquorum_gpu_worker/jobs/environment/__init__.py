"""Gives a job what its manifest's options ask for: variables, secrets, packages, an image, egress.

- ``provider``: what this worker can provide, and the environment of one job
- ``checks``: proves in the sandbox what this worker can provide
- ``probes``: the program that tries it
- ``items``: gets the wheels and layers that are not in the bundle
- ``software``: installs packages and images in the sandbox
- ``software_cache``: keeps them for the next job
- ``install_wheels``: the program that makes a virtual environment
- ``unpack_layers``: the program that unpacks an image
- ``project``: the search paths for a project's own packages
- ``driver``: finds the GPU driver's files for an image
- ``egress``: relays a job's permitted connections
"""
