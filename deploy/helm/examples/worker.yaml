role: worker
image: registry.example/keyquorum-worker@sha256:0000000000000000000000000000000000000000000000000000000000000000
link: LINK
words: WORDS
resources:
  limits: {cpu: "8", memory: 16Gi}
