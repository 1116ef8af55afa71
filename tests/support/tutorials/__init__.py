"""Plays the tutorials in docs/tutorials, and compares what they show with what happens.

- ``page``: reads a page's commands, files and hidden instructions, and writes new output into it
- ``output``: decides whether two outputs are the same
- ``reader``: types the commands

``python -m tests.support.tutorials [NAME...]`` writes the present output into the pages.
"""
