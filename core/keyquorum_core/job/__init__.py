"""The documents and files of a job.

- ``manifest``: the signed description of a job
- ``private``: the part of a manifest that only owner and worker read
- ``shared_fields``: its id, and what key requests and leaves share with it
- ``job_name``: the encrypted name of a job
- ``file_hash``: the digests of its files
- ``options``: the optional members of a manifest
- ``gpu_choice``: compares the GPUs that a job asks for with those of a machine
- ``outputs``: the member that names the paths that become data sets
- ``service``: the member that makes a job a long-running service
- ``setting_kinds``: how job.toml and service.toml fill in those members
- ``bundle``: the files of a job, as one archive
- ``attachments``: secrets, packages and images in a bundle
- ``bundle_names``: the allowed file names in a bundle
- ``artifact``: the encryption of files of any size
- ``data_file``: encrypted data that stays with its owner
- ``data_notice``: which files depend on an epoch
- ``provenance``: signed statements about prepared data
- ``statements``: the owner's and the worker's signed statements about a job
- ``candidates``: a job's possible keys while custodians contradict each other
- ``live_artifacts``: checkpoints and live logs
- ``ranks``: what the machines of one job tell each other
- ``telemetry``: the worker's encrypted reports
"""
