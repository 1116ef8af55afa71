"""``keyquorum gateway``: lets programs that were written for Vault or Kubernetes use a quorum's keys.

See docs/guides/owner/gateway.md.

The gateway is an owner's process. It sees plaintext, and keeps nothing that a ciphertext needs.

- ``process``: starts and stops the listeners
- ``transit``: Vault's transit API
- ``transit_bodies``: reads the bodies of its requests
- ``health``: Vault's routes about the server itself
- ``shares``: divides the owner's quota among the callers
- ``kubernetes``: the KMS v2 plugin for Kubernetes
- ``probes``: the health check and the metrics, over HTTP
- ``keys``: the keys in use, and whether each of them works
- ``calls``: the status of an error, the log of calls, and the metrics
- ``http``: an HTTP server with limited memory
- ``key_exchange``: recognises a post-quantum handshake
- ``sockets``: where the gateway may listen
- ``config``: gateway.toml, and the options of the process
- ``callers``: adds callers to that file, and removes them
- ``known_keys``: asks the cluster whether it knows a new caller's keys
"""
