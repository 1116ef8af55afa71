"""The commands for small secrets and age.

- ``age``: recipients and identities for age
- ``age_plugin``: the program ``age-plugin-keyquorum``
- ``secret``: encrypts and decrypts small secrets
"""
