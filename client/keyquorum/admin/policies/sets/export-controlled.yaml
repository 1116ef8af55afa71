# Milan is excluded because software can forge its evidence (docs/threat-model.md). Firmware levels differ between
# generations, so their minimums are in the reference values.
name: export-controlled
title: Work under export control
classifications:
  controlled-technology:
    description: >-
      Technology that may leave the country only with a licence. Jobs run for at most a day, in allied countries, with the
      listed providers, on Hopper GPUs (H100, H200) that attest together with their CPU, but not on EPYC Milan.
      Custodians from at least two jurisdictions must release the key.
    export_classes: [3A001, 3E001, 4A003, 4E001, 5A002, 5D002, 5E002]
    regions: [CH, DE, FR, NL, SE, eu-central-1, eu-north-1, eu-west-3, europe-west3, europe-west4]
    providers: [acme, northern-compute]
    evidence: [nvidia-gpu, sev-snp]
    excluded_processors: [Milan]
    gpu_models: [GH100]
    quorum: {custodians: 3, jurisdictions: 2}
    logging: ledger
    maximum_lifetime: 24h
    lists: [export, sanctions]
  uncontrolled:
    description: Work without an export control class, or with EAR99. The lists apply here, too.
    export_classes: ["", EAR99]
    quorum: {custodians: 2}
    logging: ledger
    maximum_lifetime: 14d
    lists: [export, sanctions]
ceremonies:
  enrol: {operators: 2}
  rotate: {operators: 2, scheduled: true}
  destroy: {operators: 2}
