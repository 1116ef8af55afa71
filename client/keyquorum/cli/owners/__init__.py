"""Commands for the owners of jobs and data.

- ``job``: submits jobs, and fetches their results
- ``job_packed``: ``job pack``, ``verify``, ``fetch`` and ``unpack``
- ``data``: encrypts and decrypts files
- ``data_notices``: ``data register``, ``deregister`` and ``postpone``
- ``data_store``: ``data push``, ``list``, ``pull`` and ``remove``
- ``secret``: encrypts and decrypts small secrets
- ``age``: recipients and identities for age
- ``seal``: ``seal`` and ``key export``
- ``grant``: lets other owners' jobs open data sets
- ``grant_review``: requests for grants, and reviews
- ``grant_limits``: reads a grant's limits
- ``service``: creates and revokes services
- ``approval``: asks for the approval of releases, and gives it
- ``prepare``: runs pipelines that prepare data
- ``identity``: creates key files; ``unlock`` and ``lock``
- ``console``: serves the web console
- ``gateway``: serves keys to programs for Vault and Kubernetes
- ``worker``: shows the cluster's workers
- ``team``: ``keyquorum team``
"""
