"""The web console: pages on loopback that use the caller's own profile. It needs the extra ``console``.

The client library does all verification. The browser gets finished HTML, and never a key.

- ``app``: the routes, and the running server
- ``guard``: keeps other users and other web pages out
- ``views``: the pages about the cluster and its jobs
- ``signing``: the pages of the inbox, and an operator's decisions
- ``approvals``: the page of requests for approvals
- ``reports``: audit and drill reports
- ``followed_jobs``: collects a job's events and log in the background
- ``caller``: the caller's keys and connections
- ``rendering``: fills the templates, and escapes every value
- ``grants``: the pages of requests, held results and grants
"""
