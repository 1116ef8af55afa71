"""The tasks of operators and auditors.

- ``methods``: the client's methods for the status, for keys and for operators
- ``key_methods``: the client's methods that read keys
- ``operators``: the operators' tasks: ceremonies, rosters and drills
- ``renewal``: replaces a custodian's keys
- ``inbox``: joins a cluster, and signs its documents
- ``status``: the status of a cluster
- ``report_pages``: what the HTML reports of drills and audits share
- ``audit``: monitors the ledger, and writes reports
- ``collateral``: fetches the vendors' certificates and lists
- ``policy_sets``: the sets of controls that come with keyquorum
- ``transfers``: the client's methods that pass an owner's name to an heir
"""
