"""keyquorum as users install it.

- ``machine``: environments outside the checkout, and a user who is not root
- ``probe``: a script that loads commands and imports in such an environment
"""
