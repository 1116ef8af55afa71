"""TPM 2.0 quotes, and the enrolment of TPMs (docs/spec/evidence-tpm2.md).

- ``evidence_type``: all that other packages need from this one
- ``verify``: verifies a quote
- ``structures``: parses the TPM's binary structures
- ``event_log``: replays the firmware's event log
- ``keys``: attestation keys (AK) and endorsement keys (EK)
- ``enrolment``: proves that an attestation key is in a genuine TPM
- ``messages``: the files that worker and operator exchange for an enrolment
- ``credential``: encrypts a secret so that only one TPM can decrypt it
- ``endorsement``: verifies the manufacturer's certificate for the endorsement key
- ``certificate``: parses the certificates of manufacturers
- ``google``: verifies Google's certificate for an attestation key
- ``reference``: the reference values for TPMs
- ``appraisal``: compares a genuine quote with the reference values
"""
