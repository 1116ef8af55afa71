"""Calls of Python functions on a worker: one for each job, or many in a job that stays warm.

- ``function_job``: the options and the folder of such a job
- ``project``: the caller's modules and packages, which travel as files
- ``pickling``: which other code travels with a call
- ``snapshots``: pickles a call, and each variable that it names
- ``inherited``: gives a job the caller's settings, or fails the call
- ``module_values``: notices when the variables of the caller's modules change
- ``offers``: describes those variables, so that a job can compare its own
- ``samples``: fails a call whose random samples repeat
- ``versions``: compares the libraries at home with those in the job
- ``values``: reads what comes back, without running code from the worker
- ``results``: rebuilds arrays, tables and instances for ``values``
- ``writer``: writes what comes back, inside the job
- ``writer_libraries``: takes the values of NumPy, pandas, PyTorch and others apart for ``writer``
- ``program``: the program of a job with one call
- ``relay``: the program of a warm job, which holds the channel
- ``serving``: its second process, which runs the calls
- ``cuda_errors``: tells whether that process can still use its GPUs
- ``variables``: loads a call, and keeps the caller's variables between calls
- ``spawned``: stands in for the caller's script in a spawned process
- ``executor``: the interface for the caller's threads; start reading here
- ``joblib_backend``: lets joblib use an executor
- ``job_group``: submits and replaces an executor's jobs
- ``pool``: the queue of calls, and which job gets the next one
- ``warm_job``: reaches and verifies one job
- ``frames``: sends it calls, and reads the answers
- ``call_digest``: tells whether a repeated call is the same one
"""
