"""Releases shares, and stores what the checks need (docs/spec/release.md). ``decide.release`` has the rules.

- ``gate``: gets a permit, has the share made, and records the release
- ``pruning``: deletes the records that no rule needs any more
- ``windows``: nonces and answer keys that are valid for seconds
- ``appraisals``: a cache of accepted evidence
- ``appraisal_codec``: the encoding of appraisals in the keystore
- ``policy``: the time and the warnings of this custodian's own policies
- ``leases``: which workers hold a key, and until when
- ``lease_count``: how many leases are in force
- ``job_starts``: the ledger's size at the end of each grace period
- ``revocations``: applies the operators' revocations to leases
- ``quarantine``: workers that failed a repeated attestation
- ``tpm_counters``: reset and clock counters of TPMs
"""
