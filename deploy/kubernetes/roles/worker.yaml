# Made by scripts/gen_manifests.sh. In your copy, set the image and the arguments of the container "join".
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: keyquorum-worker
  labels: {app.kubernetes.io/name: keyquorum-worker, app.kubernetes.io/instance: "keyquorum-worker"}
spec:
  podSelector:
    matchLabels: {app.kubernetes.io/name: keyquorum-worker, app.kubernetes.io/instance: "keyquorum-worker"}
  policyTypes: [Ingress, Egress]
  ingress:
    - from:
        - podSelector: {matchLabels: {app.kubernetes.io/name: keyquorum-task, app.kubernetes.io/instance: "keyquorum-worker"}}
      ports: [{port: 8080}]
  egress:
    - to: []
      ports:
        - port: 7443
        - port: 7444
        - port: 7410
    - to:
        - namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: kube-system}}
      ports: [{port: 53, protocol: UDP}, {port: 53, protocol: TCP}]
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: keyquorum-worker
  labels: {app.kubernetes.io/name: keyquorum-worker, app.kubernetes.io/instance: "keyquorum-worker"}
spec:
  maxUnavailable: 1
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels: {app.kubernetes.io/name: keyquorum-worker, app.kubernetes.io/instance: "keyquorum-worker"}
---
apiVersion: v1
kind: Service
metadata:
  name: keyquorum-worker-pods
  labels: {app.kubernetes.io/name: keyquorum-worker, app.kubernetes.io/instance: "keyquorum-worker"}
spec:
  clusterIP: None
  selector: {app.kubernetes.io/name: keyquorum-worker, app.kubernetes.io/instance: "keyquorum-worker"}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: keyquorum-worker
  labels: {app.kubernetes.io/name: keyquorum-worker, app.kubernetes.io/instance: "keyquorum-worker"}
spec:
  serviceName: keyquorum-worker-pods
  replicas: 1
  podManagementPolicy: Parallel
  selector:
    matchLabels: {app.kubernetes.io/name: keyquorum-worker, app.kubernetes.io/instance: "keyquorum-worker"}
  template:
    metadata:
      labels: {"app.kubernetes.io/instance":"keyquorum-worker","app.kubernetes.io/name":"keyquorum-worker"}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      terminationGracePeriodSeconds: 40
      runtimeClassName: kata-qemu-snp
      securityContext: {"fsGroup":65532,"fsGroupChangePolicy":"OnRootMismatch","runAsGroup":65532,"runAsNonRoot":false,"runAsUser":0,"seccompProfile":{"type":"RuntimeDefault"}}
      initContainers:
        - name: join
          args:
            - join
            - "LINK"
            - "--words=WORDS"
            - --name=$(POD)
            - "--evidence=sev-snp"
            - --dir=/var/lib/keyquorum/data
            - --no-start
          securityContext: {allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}}
          image: registry.example/keyquorum-worker@sha256:0000000000000000000000000000000000000000000000000000000000000000
          env:
            - {name: POD, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
          resources: {"limits":{"cpu":"8","memory":"16Gi"},"requests":{"cpu":"250m","memory":"256Mi"}}
          volumeMounts:
            - {name: state, mountPath: /var/lib/keyquorum}
            - {name: tmp, mountPath: /tmp}
            - {name: device, mountPath: /dev/sev-guest}
            - {name: scratch, mountPath: /dev/shm}
      containers:
        - name: worker
          securityContext: {"allowPrivilegeEscalation":false,"capabilities":{"drop":["ALL"]},"readOnlyRootFilesystem":true}
          args: [run, --dir=/var/lib/keyquorum/data, "--health-listen=0.0.0.0:8080", --drain=25]
          startupProbe:
            httpGet: {path: /healthz, port: 8080}
            timeoutSeconds: 15
            failureThreshold: 60
          livenessProbe:
            httpGet: {path: /healthz, port: 8080}
            periodSeconds: 60
            timeoutSeconds: 15
          readinessProbe:
            httpGet: {path: /healthz, port: 8080}
            periodSeconds: 30
            timeoutSeconds: 15
          image: registry.example/keyquorum-worker@sha256:0000000000000000000000000000000000000000000000000000000000000000
          env:
            - {name: POD, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
          resources: {"limits":{"cpu":"8","memory":"16Gi"},"requests":{"cpu":"250m","memory":"256Mi"}}
          volumeMounts:
            - {name: state, mountPath: /var/lib/keyquorum}
            - {name: tmp, mountPath: /tmp}
            - {name: device, mountPath: /dev/sev-guest}
            - {name: scratch, mountPath: /dev/shm}
      volumes:
        - {name: tmp, emptyDir: {medium: Memory, sizeLimit: 256Mi}}
        - {name: device, hostPath: {path: /dev/sev-guest}} # Kata takes a path below /dev from the guest
        - {name: scratch, emptyDir: {medium: Memory, sizeLimit: 4Gi}}
  volumeClaimTemplates:
    - metadata: {name: state}
      spec:
        accessModes: [ReadWriteOnce]
        resources: {requests: {storage: 10Gi}}
