"""Audits the ledger: monitors it, and reports what it contains.

- ``watch``: follows the ledger and raises alarms
- ``watch_state``: the state that a monitor keeps between its rounds
- ``events``: the events that a monitor reports
- ``exposure``: what was released to one machine
- ``report``: writes an audit report, as HTML and JSON
- ``facts``: stores the leaves of the report's period in a temporary database
- ``summary``: computes the numbers of a report
- ``page``: the report as an HTML page
- ``charts``: charts as SVG
"""
