defaults:
  owner: alice
  custodian: {id: ch-1, jurisdiction: CH}
  quorum: {custodians: 3, jurisdictions: 2}
  logged: true
  worker: {region: eu, provider: acme, evidence: [sev-snp], products: [Milan], tcb: {sev-snp.microcode: 213}}
  job: {classification: research, regions: [eu], evidence_types: [sev-snp], lifetime_seconds: 86400}
scenarios:
  - {name: research is submitted, action: submit, expect: permit, by: [research.submit]}
  - {name: research is opened by its owner, to: owner, expect: permit, by: [research.open]}
  - {name: research runs on real hardware, expect: permit, by: [research.release]}
  - {name: research runs anywhere, worker: {region: ap-south-1}, expect: permit, by: [research.release]}
  - {name: research runs on development hardware, worker: {development: true}, expect: permit, by: [research.release]}
  - name: a job opens a research data set
    action: open
    data: {name: cohort, owner: bob, classification: research}
    expect: permit
    by: [research.data-sets]
  - {name: but no internal one, action: open, data: {name: pay, owner: bob, classification: internal}, expect: deny, by: []}
  - name: research for a month is too long
    job: {lifetime_seconds: 2592000}
    expect: deny
    by: [research.lifetime]
  - name: it is too long at submission already
    action: submit
    job: {lifetime_seconds: 2592000}
    expect: deny
    by: [research.lifetime]
  - name: one custodian could collude alone
    quorum: {custodians: 1, jurisdictions: 1}
    expect: deny
    by: [research.quorum]
  - {name: public data runs for a month, job: {classification: public, lifetime_seconds: 2592000}, expect: permit, by: [public.release]}
  - {name: internal data runs on real hardware, job: {classification: internal}, expect: permit, by: [internal.release]}
  - name: internal data does not run on development hardware
    job: {classification: internal}
    worker: {development: true}
    expect: deny
    by: [internal.development]
  - name: internal data needs two jurisdictions
    job: {classification: internal}
    quorum: {custodians: 3, jurisdictions: 1}
    expect: deny
    by: [internal.quorum]
  - name: internal data is not released without the ledger
    job: {classification: internal}
    logged: false
    expect: deny
    by: [internal.logging]
  - {name: an unknown classification is denied, job: {classification: secret}, expect: deny, by: []}
  - {name: an unknown classification is denied at submission, action: submit, job: {classification: secret}, expect: deny, by: []}
  - {name: a key is rotated, action: rotate, key: {name: demo}, operators: [olga], expect: permit, by: [ceremony.rotate]}
  - {name: a rotation without an operator, action: rotate, key: {name: demo}, operators: [], expect: deny, by: []}
  - {name: a rotation by the key's policy, action: rotate, key: {name: demo}, scheduled: true, expect: permit, by: [ceremony.rotate]}
  - {name: a key is destroyed after its retention period, action: destroy, key: {name: demo}, scheduled: true, expect: permit, by: [ceremony.destroy]}
  - {name: a key is destroyed, action: destroy, key: {name: demo}, operators: [olga], expect: permit, by: [ceremony.destroy]}
  - {name: a custodian is enrolled, action: enrol, worker: null, operators: [olga], expect: permit, by: [ceremony.enrol]}
