"""Stores what clients need to encrypt small secrets while a custodian is offline.

- ``reserves``: signed copies of the stocks of slots
"""
