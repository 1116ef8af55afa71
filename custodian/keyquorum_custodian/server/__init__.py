"""Runs the custodian on the network: its listeners and gRPC services.

- ``launch``: starts the process that serves
- ``serve``: the unsealed custodian
- ``sealed``: the services of a sealed custodian, which are only status and unsealing
- ``sealed_node``: the state of a sealed custodian
- ``listener``: one gRPC listener with mutual TLS
- ``certificate_watch``: renews certificates, and warns before they end
- ``calls``: answers the calls to a running custodian
- ``reachability``: the listener for coordinators, and their last call
- ``tunnels``: connects to the coordinators, in place of an open port
- ``waiting``: the port of a custodian that waits for its admission
"""
