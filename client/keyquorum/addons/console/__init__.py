"""The web console: pages on loopback that use the caller's own profile. It needs the extra ``console``.

The client library does all verification. The browser gets finished HTML, and never a key.

- ``app``: the routes, and the running server
- ``guard``: keeps other users and other web pages out
- ``views``: the pages about the cluster and its jobs
- ``signing``: the pages of the inbox, and an operator's decisions
- ``approvals``: the page of requests for approvals
- ``key_orders``: creates and rotates keys
- ``holdings``: the pages of data sets and services
- ``policy``: the page of the policy in force
- ``reports``: audit and drill reports, the graphs of the ledger, and the calendar
- ``background``: work that takes longer than a page may load
- ``followed_jobs``: collects a job's events and log in the background
- ``caller``: the caller's keys and connections
- ``rendering``: fills the templates, and escapes every value
- ``grants``: the pages of requests, held results and grants
"""
