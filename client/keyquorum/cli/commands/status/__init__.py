"""The commands for the status and the calendar.

- ``calendar``: lists everything that ends
- ``status``: shows the cluster's status
- ``view``: the view of `keyquorum status`
"""
