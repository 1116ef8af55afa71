role: coordinator
image: registry.example/keyquorum-coordinator@sha256:0000000000000000000000000000000000000000000000000000000000000000
address: HOST:7443
coordinator: {cluster: demo}
