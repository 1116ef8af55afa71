"""Fetches and decrypts the data sets of jobs and services.

- ``block_cache``: keeps blocks of data sets on disk for the next job
- ``data_sets``: the job's data sets, and the limits of their grants
- ``outputs``: seals a job's outputs, and uploads them
- ``download``: downloads a data set in parallel
- ``streaming``: shows a data set as files while it is still in the store
"""
