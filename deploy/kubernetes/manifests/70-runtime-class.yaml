# An example with the names of the confidential runtimes in Kata Containers' own deployment. The part `scheduling` adds
# the same node selector to every pod of the class. Services need port 8006 in the guest: see "Kata Containers" in
# docs/guides/worker/kubernetes.md.
apiVersion: node.k8s.io/v1
kind: RuntimeClass
metadata:
  name: kata-qemu-snp
handler: kata-qemu-snp
overhead:
  podFixed:
    memory: 2Gi
    cpu: 250m
scheduling:
  nodeSelector:
    keyquorum.example/confidential: "true"
