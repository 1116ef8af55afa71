"""The commands for documents that operators pass on as files.

- ``bulletin``: creates, renews and shows bulletins
- ``sign_file``: ``sign`` with files instead of the board
"""
