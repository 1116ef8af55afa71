"""What a worker needs only for releases 0.1 and 0.2.

- ``protocol``: what differs in a cluster without a minimum cluster version
"""
