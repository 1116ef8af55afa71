# One release runs one role. ../examples has the least that each role needs.
role: "" # coordinator, custodian or worker
image: "" # NAME@sha256:DIGEST
imagePullSecrets: []

# These are used at the first start only. Afterwards, the configuration on the volume counts.
address: "" # coordinator, custodian: HOST:7443 of the Service, as the other organisations reach it
link: "" # custodian, worker: the coordinator's link
words: "" # custodian, worker: the operator's words, which you heard on the telephone
coordinator:
  cluster: ""
custodian:
  id: ""
  jurisdiction: ""
  accept: review # or automatic
  passphraseSecret: keyquorum-passphrase # an existing Secret with the key "passphrase"
worker:
  evidence: sev-snp # or nitro, or a TOML file in evidenceConfigMap, as /etc/keyquorum/NAME.toml
  evidenceConfigMap: ""
  replicas: 1 # each joins under the name of its pod
  runtimeClassName: kata-qemu-snp
  runAsUser: 65532 # 0 where evidence needs root in the guest (configfs-tsm)
  scratch: 4Gi # memory for the job's files
  drainSeconds: 25

storage:
  size: 10Gi
  className: ""
serviceType: LoadBalancer
resources:
  requests: {cpu: 250m, memory: 256Mi}
nodeSelector: {}
tolerations: []
env: [] # such as OTEL_EXPORTER_OTLP_ENDPOINT

# Workers are evicted one at a time. The only pod of a coordinator or custodian is evicted only if this is true:
# Kubernetes cannot know how many other custodians are down.
allowEviction: false

network:
  peers: [] # NetworkPolicy peers of the other roles, such as ipBlock; empty for all addresses
  custodianPorts: [7443]
  coordinatorPorts: [7443, 7444]
  monitoringNamespace: monitoring
  moreEgress: [] # NetworkPolicy rules for a database, object store, witness, collector or jobs' destinations
