"""Builds the measured machine in which a worker runs (docs/guides/worker/guest.md). Run it with ``python -m
deploy.guest``.

- ``__main__``: the commands
- ``packages``: pins, downloads and unpacks Debian's packages
- ``toolbox``: runs the pinned build tools
- ``build``: makes the image's files
- ``nvidia``: adds NVIDIA's driver, and the compiler that GPU jobs need
- ``cpio``: writes the format of an initial file system
- ``uki``: joins kernel, initial file system and command line into one UEFI program
- ``fat``, ``disk``: put that program and the root file system on a disk
- ``settings``: refuses the settings that the image cannot serve
- ``binding``: splits a worker's folder into a measured part and a configuration volume
- ``emulator``: boots an image under QEMU, with a TPM in software
- ``trial``: a local cluster whose worker is such a machine
- ``demo``: the steps of ``make guest-demo``
"""
