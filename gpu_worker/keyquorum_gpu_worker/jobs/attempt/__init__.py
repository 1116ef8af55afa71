"""One attempt to run a job, after the worker has got its key.

- ``context``: the connections, clocks and settings that all jobs share
- ``execution``: unpacks the job, runs it, and encrypts its output
- ``trial``: runs a job on sample data, without a cluster
- ``outputs``: chooses the files of the result
- ``output_files``: chooses the files of an output that becomes a data set
- ``walk``: visits the files that a job has left
- ``bundle``: finds the job's own bundle, or that of its array
- ``live_artifacts``: the live log and the checkpoints of a job that runs
- ``checkpoints``: when checkpoints are uploaded, and which one is restored
- ``steps``: whether a trainer has finished writing its newest step
- ``ranks``: one rank of a job on several machines
- ``snapshot``: encrypts a folder that the job may be changing
- ``channel``: leads the owner's channel to the job
"""
