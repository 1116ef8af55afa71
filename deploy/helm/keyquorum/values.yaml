# One release runs one role. ../examples has the least that each role needs, and docs/guides/setup/helm.md explains the rest.
role: "" # coordinator, custodian, worker, webhook or gateway
image: "" # NAME@sha256:DIGEST
imagePullSecrets: []

# A value marked "fixed" is stored on the volume, and an upgrade that changes it is refused.
address: "" # coordinator, custodian: NAME:7443 as the others reach it; empty for the Service's name. Fixed once admitted
link: "" # custodian, worker: the coordinator's link
words: "" # custodian, worker: the operator's words, which you heard on the telephone. Fixed once a custodian is admitted
allowChange: [] # fixed values that may differ, such as [address], because you changed or deleted the volume yourself

coordinator:
  cluster: "" # fixed
  replicas: 1 # more need database and storage.existingClaim
  database: "" # fixed: postgresql+psycopg://USER@HOST/NAME; empty for SQLite
  databaseSecret: "" # an existing Secret with the key "password"
  store: "" # fixed: an object store, such as s3://BUCKET/PREFIX; empty for the volume
  workloads: false # fixed: true opens port 7445, where workloads log in
  channels: false # fixed: true opens port 7446, where users connect to services
custodian:
  id: "" # fixed
  jurisdiction: "" # fixed
  accept: review # or automatic
  passphraseSecret: keyquorum-passphrase # an existing Secret with the key "passphrase": the passphrase or PIN
  sealing: passphrase # fixed; pkcs11 or pkcs11-seeds for a hardware module
  token: "" # fixed: the label of the module's token
  module: "" # the path of the module's library, from extraVolumes or your image
  backup:
    schedule: "" # such as "17 3 * * *"; empty for no backups
    recipientsConfigMap: "" # an existing ConfigMap with the recipients' public files
    recipients: [] # their names, such as [vault-a.pub, vault-b.pub]
    claim: "" # an existing PersistentVolumeClaim for the backups
worker:
  evidence: sev-snp # fixed; or nitro, or a TOML file in evidenceConfigMap, as /etc/keyquorum/NAME.toml
  evidenceConfigMap: ""
  poolSecret: "" # an existing Secret of a pool with this release's name. It replaces link and words
  replicas: 1 # each joins under the name of its pod
  runtimeClassName: kata-qemu-snp
  device: auto # the guest's attestation device, or "" for none; auto chooses by the name of Kata's runtime class
  runAsUser: auto # 0 with a device, which only root can open; otherwise 65532
  namespaces: false # true for jobs with images: the worker then has no seccomp or AppArmor profile
  nodes: false # true for jobs on several machines: /dev/net/tun, and UDP between these pods. It needs namespaces
  stream: false # true for jobs that read data sets while they arrive: /dev/fuse. It needs namespaces
  scratch: 4Gi # memory for the job's files
  drainSeconds: 25
webhook: # the members of admission.toml
  replicas: 2
  tlsSecret: "" # your own certificate for RELEASE.NAMESPACE.svc; empty for cert-manager
  caBundle: "" # with tlsSecret: its authority, as PEM
  runtimeClasses: [kata-qemu-snp, kata-qemu-tdx, kata-qemu-nvidia-gpu-snp, kata-qemu-nvidia-gpu-tdx] # the first is the default
  nodeSelector: {} # the labels of confidential nodes
  otherImages: [] # digests that services may run; empty for any digest
  runtimeAnnotations: []
  renewIn: [] # namespaces whose worker certificate a CronJob keeps renewed
  worker:
    image: ""
    earlierDigests: []
    configMap: keyquorum-worker
    tlsSecret: keyquorum-worker-tls
    memory: 4Gi
    runAsUser: 0
    namespaces: false
    nodes: false # true for jobs on several machines; needs namespaces
    stream: false # true for jobs that read data sets while they arrive; needs namespaces
    limits: {cpu: "8", memory: 16Gi} # for a GPU, add nvidia.com/pgpu: "1"
gateway:
  replicas: 2
  config: "" # the text of gateway.toml: --set-file gateway.config=gateway.toml
  profileSecret: keyquorum-profile # an existing Secret with the keys "profile.tgz" and "passphrase"
  tlsSecret: "" # an existing Secret with a certificate for RELEASE.NAMESPACE.svc
  allowClassicalTls: false # true also accepts callers without a post-quantum key exchange
  callers: [{podSelector: {}}] # NetworkPolicy peers that may connect; by default the pods of this namespace

storage: # fixed
  size: 10Gi
  className: ""
  existingClaim: "" # coordinator, custodian; ReadWriteMany for several coordinators
serviceType: LoadBalancer
serviceAnnotations: {}
serviceAccountName: "" # an existing one, such as for a cloud's object store
resources:
  requests: {cpu: 250m, memory: 256Mi}
annotations: {} # on every object
podAnnotations: {}
podLabels: {}
podSecurityContext: {} # such as supplementalGroups
nodeSelector: {}
tolerations: []
affinity: {}
topologySpreadConstraints: []
priorityClassName: ""
env: [] # such as OTEL_EXPORTER_OTLP_ENDPOINT
envFrom: []
extraVolumes: []
extraVolumeMounts: []
extraInitContainers: []

monitoring: # for the Prometheus operator; workers have no metrics
  serviceMonitor: false
  prometheusRule: false
  labels: {} # by which your Prometheus selects both

# Workers are evicted one at a time. The only pod of a coordinator or custodian is evicted only if this is true:
# Kubernetes cannot know how many other custodians are down.
allowEviction: false

network:
  peers: [] # NetworkPolicy peers of the other roles, such as ipBlock; empty for all addresses
  custodianPorts: [7443]
  coordinatorPorts: [7443, 7444]
  blocksPort: 7410 # where workers fetch large files from a coordinator without an object store
  monitoringNamespace: monitoring
  moreEgress: [] # NetworkPolicy rules for a database, object store, witness, collector or jobs' destinations
