"""Prepares data on the owner's machine. Programs import these functions from :mod:`keyquorum.prepare`.

- ``api``: the public functions, which use an owner's profile
- ``pipeline``: reads a pipeline's file
- ``input_settings``: its section ``[input]``
- ``running``: runs a pipeline, and signs a statement about the result
- ``result``: what a run has written
- ``reading``: reads tables in each format
- ``writing``: writes tables
- ``transforms``: tokens, masks, generalisation and random projections
- ``spellings``: finds the category or group that a cell means
- ``aggregates``: differentially private aggregates
- ``budget``: the privacy budget of each data set
- ``mapping``: the sealed mapping from tokens to values
- ``mapping_writer``: writes a mapping
- ``string_stream``: reads the Arrow stream in a mapping, without PyArrow
- ``epochs``: registers a mapping, and keeps a rotation from changing tokens unnoticed
- ``reversal``: replaces tokens with their values
- ``extra``: checks that the optional packages are installed
"""
