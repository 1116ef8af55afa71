"""Shows the log to custodians and independent witnesses, and collects their cosignatures.

- ``cosigning``: shows custodians the log, and asks them to cosign it
- ``updates``: what each custodian has received, and needs next
- ``cosigners``: chooses the cosignatures for a note
- ``round``: the answers to one checkpoint
- ``spares``: holds release requests for the custodians outside the fastest quorum
- ``cosignatures``: the newest cosignature of each custodian and witness
- ``copies``: passes copies of new leaves on to custodians
- ``skipping``: lets a custodian that is far behind skip the old releases
- ``independent_witnesses``: asks witnesses outside the cluster for cosignatures
- ``http_post``: one HTTP request to a witness
"""
