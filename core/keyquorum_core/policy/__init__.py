"""Policies in Cedar: rules that decide who may submit a job or receive a key (docs/spec/policy.md).

The coordinator and every custodian decide with their own policies. Each of them is a *policy decision point*.

- ``decision_point``: makes the decisions of one role; start reading here
- ``facts``: the facts about a job, a worker and so on that policies can use
- ``requests``: builds the question for each kind of decision
- ``schema``: the Cedar schema of these questions
- ``policies``: loads and checks policies
- ``bundle``: policies and lists as documents that operators sign
- ``lists``: export and sanctions lists
- ``spelling``: normalises lists before they are signed, and finds entries that deny nothing
- ``engine``: evaluates policies for a request
- ``equivalent_requests``: finds requests with the same decision, for the cache of dry runs
- ``advice``: the control that denied a request
- ``approvals``: gives policies the approvals of the people whom they name
- ``early_denials``: whether policies deny a job on every worker
- ``explain``: shows why a decision was made
- ``syntax``: reads the conditions of policies from Cedar's syntax tree
"""
