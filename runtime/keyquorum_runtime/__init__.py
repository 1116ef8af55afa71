"""What every role needs to run: connections, certificates, files, logs and joining.

- ``rpc``: calls between roles: errors, access control and retries
- ``caller``: what clients and workers do alike when they call the coordinator
- ``tls``: certificates and encrypted connections
- ``listeners``: addresses, and listeners for HTTP
- ``waiting``: waits for events and tasks without losing a cancellation
- ``web``: requests to other people's HTTP servers
- ``disk``: reads and writes files
- ``system``: a process and its surroundings: logs, memory and systemd
- ``terminal``: what the commands of all roles print
- ``blocks``: moves the blocks of a stored data set
- ``joining``: joins a cluster, and receives its documents
- ``readiness``: what works now, and what ends when
- ``tracing``: OpenTelemetry traces of jobs
- ``extras``: reports that optional packages are not installed
- ``messages``: reads the protobuf messages of peers
"""
