"""Clusters that were founded on the protocol of release 0.1 or 0.2. Only ``tests/legacy`` uses them."""
