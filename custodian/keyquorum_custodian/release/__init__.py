"""Decides whether this custodian releases a share (docs/spec/release.md).

- ``gate``: checks a request, step by step
- ``leaf``: the gate's checks of the ledger entry
- ``data_sets``: the gate's checks of headers and grants
- ``services``: the gate's check of a service
- ``slots``: the gate's checks of a request for slots
- ``delegates``: the gate's checks of members and workloads
- ``rights``: whether a grant or a service is in force
- ``windows``: nonces and answer keys that are valid for seconds
- ``appraisals``: a cache of accepted evidence
- ``appraisal_codec``: the encoding of appraisals in the keystore
- ``policy``: this custodian's own Cedar policies
- ``approvals``: counts the people who have approved a release
- ``leases``: which workers hold a key, and until when
- ``lease_count``: how many leases are in force
- ``job_starts``: whether a job began before its epoch was retired
- ``revocations``: applies the operators' revocations
- ``quarantine``: workers that failed a repeated attestation
- ``quota``: releases per owner and hour
- ``tpm_counters``: reset and clock counters of TPMs
"""
