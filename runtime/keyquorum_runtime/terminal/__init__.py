"""What the commands of all roles print.

- ``refusals``: shows errors of commands
- ``advice``: the next step for each reason code
- ``wrapping``: wraps text at words
- ``durations``: reads durations and times
- ``folding``: breaks long lines that have text from others
- ``commands``: the table of a program's commands, and its overview
- ``command_tree``: makes typer's commands from that table
"""
