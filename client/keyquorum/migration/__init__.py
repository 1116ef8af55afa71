"""What the client needs for clusters that releases 0.1 to 0.3 made.

- ``profiles``: brings a profile from before its cluster's migration to the present roster
"""
