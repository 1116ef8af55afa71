name: research-open
title: Open research data
classifications:
  public:
    description: Published data and code. Jobs run anywhere, on any hardware that attests, for up to 30 days.
    development_hardware: true
    data_sets: true
    maximum_lifetime: 30d
  research:
    description: Unpublished research without personal data. Jobs run anywhere, on any hardware that attests.
    development_hardware: true
    data_sets: true
    quorum: {custodians: 2}
    maximum_lifetime: 14d
  internal:
    description: An institution's own data. Jobs need real hardware, a quorum from two jurisdictions, and the ledger.
    quorum: {custodians: 2, jurisdictions: 2}
    logging: ledger
    maximum_lifetime: 7d
ceremonies:
  enrol: {operators: 1}
  rotate: {operators: 1, scheduled: true}
  destroy: {operators: 1, scheduled: true}
