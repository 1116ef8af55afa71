role: custodian
image: registry.example/keyquorum-custodian@sha256:0000000000000000000000000000000000000000000000000000000000000000
address: HOST:7443
link: LINK
words: WORDS
custodian: {id: ch-1, jurisdiction: CH}
