"""What a forked process would inherit from its parent, besides the variables that a call names.

Rule: a call computes with the caller's settings, or it fails. keyquorum need not be installed where these modules run.

- ``library_settings``: the settings of libraries that change results
- ``environment``: the time zone, and the environment variables that stay at home
- ``generators``: notices when a call draws from a copy of a random generator
- ``module_variables``: lists, reads and writes the variables of the caller's ``modules``
- ``fingerprints``: digests of values that are the same in every process
- ``comparison``: compares the job's modules with the caller's, and replaces the values that differ
"""


class SettingError(RuntimeError):
    """The job cannot compute with the caller's settings. The message names the setting and the remedy."""
