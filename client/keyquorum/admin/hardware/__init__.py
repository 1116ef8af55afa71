"""Helps operators to decide which hardware and images a cluster accepts.

- ``reference_values``: adds computed measurements to reference values
"""
