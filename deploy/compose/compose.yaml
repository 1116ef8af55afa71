# Each organisation starts only its own role: docker compose up -d custodian. First steps: docs/guides/setup/deployment.md.
name: keyquorum

x-confined: &confined
  read_only: true
  init: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  ulimits: {core: 0}
  tmpfs: [/tmp]
  restart: unless-stopped
  stop_grace_period: 40s
  environment: [OTEL_EXPORTER_OTLP_ENDPOINT]

services:
  coordinator:
    <<: *confined
    profiles: [coordinator]
    image: ${COORDINATOR_IMAGE:-localhost/keyquorum-coordinator:0.6.0}
    ports: ["7410:7410", "7443:7443", "7444:7444", "7480:7480", "127.0.0.1:9464:9464"]
    volumes: ["coordinator:/var/lib/keyquorum"]

  custodian:
    <<: *confined
    profiles: [custodian]
    image: ${CUSTODIAN_IMAGE:-localhost/keyquorum-custodian:0.6.0}
    command: [serve, --dir, /var/lib/keyquorum/data, --passphrase-file, /run/secrets/passphrase]
    ports: ["${CUSTODIAN_PORT:-7443}:7443", "127.0.0.1:9465:9464"]
    volumes: ["custodian:/var/lib/keyquorum"]
    secrets: [passphrase]
    mem_limit: 1g
    memswap_limit: 1g # no swap

  worker:
    <<: *confined
    profiles: [worker]
    image: ${WORKER_IMAGE:-localhost/keyquorum-worker:0.6.0}
    # The worker gives each job namespaces and a filter of its own. Docker's profiles would forbid the namespaces.
    security_opt: ["no-new-privileges:true", seccomp=unconfined, apparmor=unconfined, systempaths=unconfined]
    volumes: ["worker:/var/lib/keyquorum"]
    tmpfs: [/tmp, "/dev/shm:exec,mode=1777,size=${WORKER_SCRATCH:-4g}"]
    devices: ["${EVIDENCE_DEVICE:-/dev/sev-guest}"] # user 65532 must own it
    # For jobs on several machines, add the device /dev/net/tun and the ports 51820-51883/udp, and set
    # KEYQUORUM_NODE_ADDRESS to the host's address.
    # For `stream = true`, add the device /dev/fuse, and allow user namespaces.
    # With GPUs, add `gpus: all`.

volumes:
  coordinator:
  custodian:
  worker:

secrets:
  passphrase:
    file: ${PASSPHRASE_FILE:-/run/keyquorum/passphrase} # in memory; user 65532 must own it
