role: gateway
image: registry.example/keyquorum-gateway@sha256:0000000000000000000000000000000000000000000000000000000000000000
storage: {size: 1Gi}
gateway:
  tlsSecret: keyquorum-gateway-tls
  config: | # or --set-file gateway.config=gateway.toml, after `keyquorum gateway allow`
    [keys.app]
    classification = "research"
