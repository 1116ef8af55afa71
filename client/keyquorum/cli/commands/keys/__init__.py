"""The commands for keys and their ceremonies.

- ``ceremony``: ``key rotate``, ``repair`` and ``destroy``, and their ceremonies
- ``key``: creates, lists and shows keys
"""
