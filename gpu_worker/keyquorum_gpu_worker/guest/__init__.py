"""The worker's start inside the measured machine (docs/guest.md).

- ``__main__``: the entry point, which imports the program
- ``start``: the program that the image runs
- ``volume``: the configuration volume, which the host controls
- ``folder``: joins the measured settings and the volume into a worker's folder
"""
