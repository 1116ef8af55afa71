"""Confines a job's processes, and enforces their limits.

- ``runner``: runs one job and collects its log
- ``limits``: measures a running job
- ``gpu_usage``: whether a job uses its GPUs, and which host memory their driver holds
- ``specification``: chooses a job's user, command, variables and files
- ``launcher``: the child process that confines itself and becomes the job
- ``spare``: starts launchers, as copies of one that waits
- ``early_start``: builds a sandbox while the worker waits for the job's key
- ``fuse``: mounts for data sets that are streamed
- ``namespaces``: the job's own processes, network and mounts
- ``own_root``: a root folder with only what the job may see
- ``landlock``: limits access to files
- ``seccomp``: limits system calls
- ``notifications``: hands system calls of a job to its supervisor
- ``served_files``: /dev/shm, data sets and thread names for a job without namespaces
- ``served_sockets``: its sockets
- ``processes``: finds, measures and ends processes
- ``scratch``: the private folder for a job's plaintext
- ``memory``: how much more the files on a tmpfs may take
- ``fscrypt``: encrypts a job's folder on a disk
- ``kernel``: system calls that Python does not offer
"""
