"""``make mutants``: removes each security check, and fails unless a quick test notices (docs/adr/0047-mutants.md).

- ``checks``: finds the checks in a module, and gives each a switch
- ``process``: a process that runs the tests of one file, again and again
- ``results``: what earlier runs found
- ``search``: looks for a test that notices each check
"""
