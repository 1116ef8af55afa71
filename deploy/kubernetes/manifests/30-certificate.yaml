# For clusters with cert-manager. It creates a CA for the webhook and the server's certificate, and renews them.
# 60-webhooks.yaml tells cert-manager to write the CA into the webhook configurations.
# Without cert-manager, do not apply this file. See "A certificate of your own" in docs/reference/admission.md.
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  name: keyquorum-admission-self-signed
  namespace: keyquorum-admission
spec:
  selfSigned: {}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: keyquorum-admission-ca
  namespace: keyquorum-admission
spec:
  isCA: true
  commonName: keyquorum-admission-ca
  secretName: keyquorum-admission-ca
  duration: 43800h
  privateKey:
    algorithm: ECDSA
    size: 256
  issuerRef:
    kind: Issuer
    name: keyquorum-admission-self-signed
---
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  name: keyquorum-admission
  namespace: keyquorum-admission
spec:
  ca:
    secretName: keyquorum-admission-ca
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: keyquorum-admission
  namespace: keyquorum-admission
spec:
  secretName: keyquorum-admission-tls
  duration: 2160h
  renewBefore: 720h
  dnsNames:
    - keyquorum-admission.keyquorum-admission.svc
  privateKey:
    algorithm: ECDSA
    size: 256
    rotationPolicy: Always
  issuerRef:
    kind: Issuer
    name: keyquorum-admission
