defaults:
  owner: alice
  custodian: {id: de-1, jurisdiction: DE}
  quorum: {custodians: 3, jurisdictions: 2}
  logged: true
  worker:
    region: eu-central-1
    provider: acme
    evidence: [nvidia-gpu, sev-snp]
    gpu_models: [GH100]
    products: [Genoa]
    tcb: {sev-snp.microcode: 86, sev-snp.snp: 27}
  job:
    classification: personal
    regions: [eu-central-1, DE]
    evidence_types: [nvidia-gpu, sev-snp]
    lifetime_seconds: 86400
lists:
  sanctions:
    version: 3
    entries:
      - {kind: provider, name: shady-cloud, classes: []}
      - {kind: owner, name: mallory, classes: []}
      - {kind: region, name: eu-south-2, classes: []}
scenarios:
  - name: the key that tokenizes special categories goes to their owner
    to: owner
    job: {classification: special-category, purposes: [tokenize], regions: [], evidence_types: [], lifetime_seconds: 720}
    expect: permit
    by: [special-category.open]
  - name: a key that encrypts them is not asked for here
    to: owner
    job: {classification: special-category, purposes: [data], regions: [], evidence_types: [], lifetime_seconds: 720}
    expect: deny
    by: [special-category.purpose]
  - {name: personal data is submitted, action: submit, expect: permit, by: [personal.submit]}
  - {name: personal data is opened by its owner, to: owner, expect: permit, by: [personal.open]}
  - {name: personal data runs in the EEA, expect: permit, by: [personal.release]}
  - {name: a worker outside the EEA is refused, worker: {region: us-east-1}, expect: deny, by: [personal.region]}
  - {name: Switzerland is not in the EEA, worker: {region: CH}, expect: deny, by: [personal.region]}
  - {name: a manifest that allows another place is refused early, action: submit, job: {regions: [DE, us-east-1]}, expect: deny, by: [personal.regions]}
  - {name: a manifest that allows another place is refused at release, job: {regions: [DE, us-east-1]}, expect: deny, by: [personal.regions]}
  - {name: no GPU evidence was asked for, action: submit, job: {evidence_types: [sev-snp]}, expect: deny, by: [personal.evidence-asked]}
  - {name: no GPU evidence was given, worker: {evidence: [sev-snp]}, expect: deny, by: [personal.evidence]}
  - {name: not on Milan, worker: {products: [Milan]}, expect: deny, by: [personal.processor]}
  - {name: not on an unknown processor, worker: {products: []}, expect: deny, by: [personal.processor]}
  - {name: on Turin, worker: {products: [Turin], tcb: {sev-snp.microcode: 81, sev-snp.snp: 4}}, expect: permit, by: [personal.release]}
  - {name: development hardware, worker: {development: true}, expect: deny, by: [personal.development]}
  - {name: one jurisdiction could collude, quorum: {custodians: 3, jurisdictions: 1}, expect: deny, by: [personal.quorum]}
  - {name: the release is not in the ledger, logged: false, expect: deny, by: [personal.logging]}
  - {name: ten days is too long, job: {lifetime_seconds: 864000}, expect: deny, by: [personal.lifetime]}
  - {name: a provider on the sanctions list, worker: {provider: shady-cloud}, expect: deny, by: [personal.sanctions-list-worker]}
  - {name: a region on the sanctions list, worker: {region: eu-south-2}, expect: deny, by: [personal.sanctions-list-worker]}
  - {name: an owner on the sanctions list, action: submit, owner: mallory, expect: deny, by: [personal.sanctions-list]}
  - {name: a manifest that allows a region on the list, action: submit, job: {regions: [eu-south-2]}, expect: deny, by: [personal.sanctions-list]}
  - name: non-personal data needs no GPU evidence
    job: {classification: non-personal, evidence_types: [sev-snp]}
    worker: {evidence: [sev-snp], tcb: {}}
    expect: permit
    by: [non-personal.release]
  - name: health data that its owner has prepared
    job:
      classification: special-category
      purposes: [research]
      prepared: [cohort.parquet]
      unprepared: [main.py]
      epsilon_micro: 800000
    expect: permit
    by: [special-category.release]
  - name: health data without preparation
    job: {classification: special-category, purposes: [research], unprepared: [main.py]}
    expect: deny
    by: [special-category.prepared]
  - name: a raw file next to the prepared one
    job: {classification: special-category, purposes: [research], prepared: [cohort.parquet], unprepared: [main.py, raw.csv]}
    expect: deny
    by: [special-category.unprepared]
  - name: too much of the privacy budget
    job: {classification: special-category, purposes: [research], prepared: [cohort.parquet], epsilon_micro: 1000001}
    expect: deny
    by: [special-category.epsilon]
  - name: health data for another purpose
    job: {classification: special-category, purposes: [marketing, research], prepared: [cohort.parquet]}
    expect: deny
    by: [special-category.purpose]
  - name: health data for no purpose
    job: {classification: special-category, prepared: [cohort.parquet]}
    expect: deny
    by: [special-category.purpose]
  - {name: an unknown classification, job: {classification: secret}, expect: deny, by: []}
  - {name: one operator alone cannot destroy a key, action: destroy, key: {name: demo}, operators: [olga], expect: deny, by: []}
  - {name: a retention period can, action: destroy, key: {name: demo}, scheduled: true, expect: permit, by: [ceremony.destroy]}
  - {name: two operators can, action: destroy, key: {name: demo}, operators: [olga, per], expect: permit, by: [ceremony.destroy]}
  - {name: two operators enrol a custodian, action: enrol, worker: null, operators: [olga, per], expect: permit, by: [ceremony.enrol]}
  - {name: a key is rotated, action: rotate, key: {name: demo}, operators: [olga], expect: permit, by: [ceremony.rotate]}
