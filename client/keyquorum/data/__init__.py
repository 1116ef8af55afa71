"""Encrypts data that stays with its owner (docs/spec/data.md).

- ``methods``: the client's methods for data
- ``encryption``: encrypts, decrypts and rewraps a data set, whichever format it has
- ``formats``: one module for each format
- ``file``: describes a data set in a file
- ``keys``: a data key, which encrypts and decrypts without the custodians
- ``sealed``: seals and opens the bytes of a data set
- ``storage_methods``: the client's methods that keep data available
- ``store``: data sets in the coordinator's store
- ``versions``: makes a data set the next version of its name
- ``direct_push``: encrypts and uploads a file or folder in one step
- ``hub``: downloads a model from Hugging Face
- ``uses``: which jobs, services and grants need a data set
- ``push_pull``: uploads and downloads data sets
- ``concurrency``: works on several data sets at the same time
- ``classifications``: asks whether the cluster knows a classification
- ``ledger_changes``: the owner's changes in the ledger
- ``name_resolution``: what a quorum states that a name means
- ``notices``: tells the custodians which files depend on an epoch
- ``file_ids``: under which ids a file is registered, and which of them it may end
- ``key_requests``: signed requests to the custodians
- ``mailbox``: the key to which other owners encrypt their requests for this data
"""
