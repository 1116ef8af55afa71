defaults:
  owner: alice
  custodian: {id: ch-1, jurisdiction: CH}
  quorum: {custodians: 3, jurisdictions: 2}
  logged: true
  worker:
    region: CH
    provider: acme
    evidence: [nvidia-gpu, sev-snp]
    gpu_models: [GH100]
    products: [Genoa]
    tcb: {sev-snp.microcode: 86, sev-snp.snp: 27}
  job:
    classification: controlled-technology
    export_control: 5A002
    regions: [CH, SE]
    evidence_types: [nvidia-gpu, sev-snp]
    lifetime_seconds: 43200
lists:
  export:
    version: 12
    entries:
      - {kind: region, name: SE, classes: [3A*]}
      - {kind: region, name: embargoed-1, classes: []}
      - {kind: owner, name: proxy-buyer, classes: [5A002]}
  sanctions:
    version: 40
    entries:
      - {kind: owner, name: mallory, classes: []}
      - {kind: provider, name: shady-cloud, classes: []}
scenarios:
  - {name: a licensed class is submitted, action: submit, expect: permit, by: [controlled-technology.submit]}
  - {name: a licensed class is opened by its owner, to: owner, expect: permit, by: [controlled-technology.open]}
  - {name: a licensed class runs, expect: permit, by: [controlled-technology.release]}
  - {name: it carries no class, job: {export_control: ""}, expect: deny, by: [controlled-technology.export-class]}
  - {name: a class that is not licensed, action: submit, job: {export_control: 9A004}, expect: deny, by: [controlled-technology.export-class]}
  - {name: a country without a licence, worker: {region: JP}, expect: deny, by: [controlled-technology.region]}
  - {name: a provider that is not named, worker: {provider: other}, expect: deny, by: [controlled-technology.provider]}
  - {name: a GPU that is not named, worker: {gpu_models: [GB100]}, expect: deny, by: [controlled-technology.gpu]}
  - {name: no GPU at all, worker: {gpu_models: [], evidence: [nvidia-gpu, sev-snp]}, expect: deny, by: [controlled-technology.gpu]}
  - {name: not on Milan, worker: {products: [Milan]}, expect: deny, by: [controlled-technology.processor]}
  - {name: not on an unknown processor, worker: {products: []}, expect: deny, by: [controlled-technology.processor]}
  - {name: on Turin, worker: {products: [Turin], tcb: {sev-snp.microcode: 81, sev-snp.snp: 4}}, expect: permit, by: [controlled-technology.release]}
  - name: the export list bars this class from Sweden
    action: submit
    job: {export_control: 3A001}
    expect: deny
    by: [controlled-technology.export-list]
  - name: and a worker there
    job: {export_control: 3A001, regions: [CH]}
    worker: {region: SE}
    expect: deny
    by: [controlled-technology.export-list-worker]
  - {name: the same worker may have another class, worker: {region: SE}, expect: permit, by: [controlled-technology.release]}
  - {name: an owner listed for this class, action: submit, owner: proxy-buyer, expect: deny, by: [controlled-technology.export-list]}
  - {name: an owner under sanctions, action: submit, owner: mallory, expect: deny, by: [controlled-technology.sanctions-list]}
  - name: uncontrolled work runs elsewhere
    job: {classification: uncontrolled, export_control: EAR99, regions: [JP]}
    worker: {region: JP, provider: other, gpu_models: []}
    expect: permit
    by: [uncontrolled.release]
  - name: but not in an embargoed place
    job: {classification: uncontrolled, export_control: ""}
    worker: {region: embargoed-1}
    expect: deny
    by: [uncontrolled.export-list-worker]
  - name: nor with a provider under sanctions
    job: {classification: uncontrolled, export_control: ""}
    worker: {provider: shady-cloud}
    expect: deny
    by: [uncontrolled.sanctions-list-worker]
  - name: controlled work declared as uncontrolled
    action: submit
    job: {classification: uncontrolled}
    expect: deny
    by: [uncontrolled.export-class]
  - {name: a day and a half, job: {lifetime_seconds: 129600}, expect: deny, by: [controlled-technology.lifetime]}
  - {name: the release is not in the ledger, logged: false, expect: deny, by: [controlled-technology.logging]}
  - {name: too weak a quorum, quorum: {custodians: 2, jurisdictions: 2}, expect: deny, by: [controlled-technology.quorum]}
  - {name: one operator cannot rotate, action: rotate, key: {name: demo}, operators: [olga], expect: deny, by: []}
  - {name: two can, action: rotate, key: {name: demo}, operators: [olga, per], expect: permit, by: [ceremony.rotate]}
  - {name: the key's policy can, action: rotate, key: {name: demo}, scheduled: true, expect: permit, by: [ceremony.rotate]}
  - {name: a retention period cannot destroy, action: destroy, key: {name: demo}, scheduled: true, expect: deny, by: []}
  - {name: two can destroy, action: destroy, key: {name: demo}, operators: [olga, per], expect: permit, by: [ceremony.destroy]}
  - {name: two can enrol a custodian, action: enrol, worker: null, operators: [olga, per], expect: permit, by: [ceremony.enrol]}
  - {name: a manifest that allows a country without a licence, action: submit, job: {regions: [CH, JP]}, expect: deny, by: [controlled-technology.regions]}
  - {name: no GPU evidence was asked for, action: submit, job: {evidence_types: [sev-snp]}, expect: deny, by: [controlled-technology.evidence-asked]}
  - {name: no GPU evidence was given, worker: {evidence: [sev-snp]}, expect: deny, by: [controlled-technology.evidence]}
  - {name: development hardware, worker: {development: true}, expect: deny, by: [controlled-technology.development]}
  - {name: a licensed class with a provider under sanctions, worker: {provider: shady-cloud}, expect: deny, by: [controlled-technology.provider, controlled-technology.sanctions-list-worker]}
