"""Fetches and decrypts the data sets of jobs and services.

- ``verified_blocks``: takes blocks from the cache or the store, and verifies them
- ``block_cache``: keeps blocks of data sets on disk for the next job
- ``data_sets``: the job's data sets, and the limits of their grants
- ``outputs``: seals a job's outputs, and uploads them
- ``download``: decrypts a data set into its files, on several cores
- ``huge_pages``: makes large files in memory cheaper
- ``streaming``: shows a data set as files while it is still in the store
"""
