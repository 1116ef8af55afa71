"""Builds the manual as a site (mkdocs.yml).

- ``hooks``: the site's files and its navigation
"""
