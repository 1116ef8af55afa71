"""Builds the measured machine in which a worker runs (docs/guest.md). Run it with ``python -m deploy.guest``.

- ``__main__``: the commands
- ``packages``: pins, downloads and unpacks Debian's packages
- ``toolbox``: runs the pinned build tools
- ``build``: makes kernel, initial file system and command line
- ``nvidia``: adds NVIDIA's driver
- ``cpio``: writes the format of an initial file system
- ``binding``: splits a worker's folder into a measured part and a configuration volume
- ``emulator``: boots an image under QEMU, with a TPM in software
- ``trial``: a local cluster whose worker is such a machine
- ``demo``: the steps of ``make guest-demo``
"""
