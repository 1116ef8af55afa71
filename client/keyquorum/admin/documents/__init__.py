"""Makes and signs the documents that several operators sign together.

- ``bulletins``: makes and signs the other documents that operators sign together
- ``lineage``: the cluster id and the predecessor of a change, from the signer's files
"""
