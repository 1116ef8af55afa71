"""Helps operators to decide which hardware and images a cluster accepts.

- ``commands``: the commands
- ``reference_values``: adds computed measurements to reference values
"""
