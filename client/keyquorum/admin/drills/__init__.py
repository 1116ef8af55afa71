"""Rehearses failures on a canary key, and shows the reports.

- ``drill_page``: shows a drill's report as an HTML page
- ``running``: runs drills, and verifies their reports
"""
