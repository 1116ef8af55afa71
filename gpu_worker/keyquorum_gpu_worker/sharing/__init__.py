"""Protects the interests of a data set's owner in another owner's job.

- ``held_results``: encrypts a result to the data's owners
"""
