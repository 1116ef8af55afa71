"""The commands for files and data sets.

- ``files``: encrypts and decrypts files
- ``migrate``: ``keyquorum data migrate``
- ``notices``: ``data register``, ``deregister`` and ``postpone``
- ``seal``: ``seal`` and ``key export``
- ``store``: ``data push``, ``list``, ``pull`` and ``remove``
"""
