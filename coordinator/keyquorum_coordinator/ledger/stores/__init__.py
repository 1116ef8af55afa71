"""Where the log is kept: in memory, in two databases and in an object store.

- ``edge``: the newest part of the tree, in memory
- ``entry_store``: leaves that are not in tiles yet, and all request ids
- ``checkpoint_store``: the latest checkpoint
- ``tile_store``: full tiles and entry bundles, in an object store
- ``sql_store``: the common part of the log's two databases
- ``checks``: compares the log's stores with each other
"""
