"""Moves bulk bytes as blocks (docs/spec/data-store.md).

- ``layout``: the names, sizes and digests of its blocks
- ``records``: the objects from which a coordinator rebuilds its tables
- ``signed_urls``: reads and writes an object over HTTP
- ``read_urls``: asks for the URLs of many blocks in one call
- ``buffers``: memory for blocks that is used again
- ``write_urls``: asks for the URLs of several blocks that are to be written
- ``checks``: protects a block that is written over plain HTTP
- ``direct``: the threads and connections that data sets and artifacts use for signed URLs
- ``transfer``: reads and writes verified blocks, directly or through the coordinator
- ``stages``: hashes and writes an artifact in other threads than the one that encrypts or decrypts it
- ``software``: does the same for the blocks of wheels and image layers
"""
