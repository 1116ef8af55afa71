"""What a forked process would inherit from its parent, besides the variables that a call names.

- ``library_settings``: the settings of libraries that change results, at home and in the job
- ``module_state``: which variables of the caller's ``modules`` have changed since their import
- ``environment``: warns if a call reads an environment variable that stays at home
"""
