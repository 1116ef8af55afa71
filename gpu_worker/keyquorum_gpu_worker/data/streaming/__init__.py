"""Shows a sealed data set as files while it is still in the store (docs/spec/data-store.md).

- ``mounting``: mounts one data set for a job or service
- ``page_cache``: limits what one pass over a mapped file leaves in the kernel's cache
- ``server``: answers the kernel's FUSE requests
- ``tree``: the files and folders of a data set, and where their bytes are
- ``window``: reads verified plaintext at any position, with a fixed amount of memory
"""
