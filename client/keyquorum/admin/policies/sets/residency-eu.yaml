# Milan is excluded because software can forge its evidence (docs/threat-model.md). Firmware levels differ between
# generations, so their minimums are in the reference values.
name: residency-eu
title: Data that stays in the European Economic Area
classifications:
  non-personal:
    description: Business data without personal data, kept in the EEA by contract.
    regions:
      [AT, BE, BG, CY, CZ, DE, DK, EE, ES, FI, FR, GR, HR, HU, IE, IS, IT, LI, LT, LU, LV, MT, NL, 'NO', PL, PT,
      RO, SE, SI, SK, eu, eu-central-1, eu-north-1, eu-south-1, eu-south-2, eu-west-1, eu-west-3, europe-north1, europe-west1, europe-west3, europe-west4, europe-west9]
    evidence: [sev-snp]
    quorum: {custodians: 2, jurisdictions: 1}
    logging: ledger
    maximum_lifetime: 14d
    lists: [sanctions]
  personal:
    description: >-
      Personal data (GDPR). Jobs run for at most a week, in the EEA, on attested CPUs and GPUs, but not on EPYC Milan.
      Custodians from at least two jurisdictions must release the key.
    regions:
      [AT, BE, BG, CY, CZ, DE, DK, EE, ES, FI, FR, GR, HR, HU, IE, IS, IT, LI, LT, LU, LV, MT, NL, 'NO', PL, PT,
      RO, SE, SI, SK, eu, eu-central-1, eu-north-1, eu-south-1, eu-south-2, eu-west-1, eu-west-3, europe-north1, europe-west1, europe-west3, europe-west4, europe-west9]
    evidence: [nvidia-gpu, sev-snp]
    excluded_processors: [Milan]
    quorum: {custodians: 3, jurisdictions: 2}
    logging: ledger
    maximum_lifetime: 7d
    lists: [sanctions]
  special-category:
    description: >-
      Special categories of personal data (GDPR Art. 9), such as health data. The rules are those for personal data, and jobs
      run for at most two days. A bundle may contain only code and data that its owner has prepared, with a privacy budget
      of 1.
    regions:
      [AT, BE, BG, CY, CZ, DE, DK, EE, ES, FI, FR, GR, HR, HU, IE, IS, IT, LI, LT, LU, LV, MT, NL, 'NO', PL, PT,
      RO, SE, SI, SK, eu, eu-central-1, eu-north-1, eu-south-1, eu-south-2, eu-west-1, eu-west-3, europe-north1, europe-west1, europe-west3, europe-west4, europe-west9]
    purposes: [care, research, tokenize]
    evidence: [nvidia-gpu, sev-snp]
    excluded_processors: [Milan]
    quorum: {custodians: 3, jurisdictions: 2}
    logging: ledger
    maximum_lifetime: 2d
    preparation: {required: true, unprepared: [main.py, params.json], maximum_epsilon: "1.0"}
    lists: [sanctions]
ceremonies:
  enrol: {operators: 2}
  rotate: {operators: 1, scheduled: true}
  destroy: {operators: 2, scheduled: true}
