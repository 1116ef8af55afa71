"""The operators' tasks: ceremonies, rosters, signed documents and drills.

- ``ceremonies``: orders ceremonies, and follows them
- ``outcomes``: asks the custodians what became of a ceremony
- ``following``: follows a ceremony or a drill while the coordinator restarts
- ``lineage``: the cluster id and the predecessor of a change, from the signer's files
- ``orders``: reads and signs orders that need several operators
- ``dependents``: lists the data that depends on an epoch
- ``rosters``: makes rosters, changes them and signs them
- ``releases``: the oldest release that a roster permits
- ``roster_review``: finds a roster's previous version, and the signatures that it lacks
- ``bulletins``: makes and signs the other documents that operators sign together
- ``reference_values``: adds computed measurements to reference values
- ``policies``: reads policies, and signs them
- ``revocations``: revokes, and lifts revocations
- ``drills``: runs drills, and verifies their reports
- ``certificates``: new TLS certificates for the next roster
- ``drill_page``: shows a drill's report as an HTML page
- ``subjects``: finds out which subject an operator means
"""
