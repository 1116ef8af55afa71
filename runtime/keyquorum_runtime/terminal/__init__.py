"""What the commands of all roles print.

- ``refusals``: shows errors of commands
- ``folding``: breaks long lines that have text from others
- ``commands``: the table of a program's commands, and its overview
- ``command_tree``: makes typer's commands from that table
- ``plain_line``: reads a plain command line without typer's parser
"""
