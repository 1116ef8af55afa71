# Made by scripts/gen_manifests.sh. In your copy, set the image and the arguments of the container "join".
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: keyquorum-coordinator
  labels: {app.kubernetes.io/name: keyquorum-coordinator, app.kubernetes.io/instance: "keyquorum-coordinator"}
spec:
  podSelector:
    matchLabels: {app.kubernetes.io/name: keyquorum-coordinator, app.kubernetes.io/instance: "keyquorum-coordinator"}
  policyTypes: [Ingress, Egress]
  ingress:
    - from:
        - podSelector: {matchLabels: {app.kubernetes.io/name: keyquorum-task, app.kubernetes.io/instance: "keyquorum-coordinator"}}
      ports: [{port: 9464}]
    - from: []
      ports:
        - port: 7443
        - port: 7410
        - port: 7444
        - port: 7480
    - from:
        - namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: "monitoring"}}
      ports:
        - port: 9464
  egress:
    - to: []
      ports:
        - port: 7443
    - to:
        - namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: kube-system}}
      ports: [{port: 53, protocol: UDP}, {port: 53, protocol: TCP}]
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: keyquorum-coordinator
  labels: {app.kubernetes.io/name: keyquorum-coordinator, app.kubernetes.io/instance: "keyquorum-coordinator"}
spec:
  maxUnavailable: 0
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels: {app.kubernetes.io/name: keyquorum-coordinator, app.kubernetes.io/instance: "keyquorum-coordinator"}
---
apiVersion: v1
kind: Service
metadata:
  name: keyquorum-coordinator-pods
  labels: {app.kubernetes.io/name: keyquorum-coordinator, app.kubernetes.io/instance: "keyquorum-coordinator"}
spec:
  clusterIP: None
  selector: {app.kubernetes.io/name: keyquorum-coordinator, app.kubernetes.io/instance: "keyquorum-coordinator"}
  ports:
    - {name: metrics, port: 9464}
---
apiVersion: v1
kind: Service
metadata:
  name: keyquorum-coordinator
  labels: {app.kubernetes.io/name: keyquorum-coordinator, app.kubernetes.io/instance: "keyquorum-coordinator"}
spec:
  type: LoadBalancer
  externalTrafficPolicy: Local # the network policy needs the caller's address
  publishNotReadyAddresses: true # there is no other pod, and members join before a coordinator is ready
  selector: {app.kubernetes.io/name: keyquorum-coordinator, app.kubernetes.io/instance: "keyquorum-coordinator"}
  ports:
    - {name: api, port: 7443}
    - {name: blocks, port: 7410}
    - {name: board, port: 7444}
    - {name: ledger, port: 7480}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: keyquorum-coordinator
  labels: {app.kubernetes.io/name: keyquorum-coordinator, app.kubernetes.io/instance: "keyquorum-coordinator"}
spec:
  serviceName: keyquorum-coordinator-pods
  replicas: 1
  podManagementPolicy: Parallel
  selector:
    matchLabels: {app.kubernetes.io/name: keyquorum-coordinator, app.kubernetes.io/instance: "keyquorum-coordinator"}
  template:
    metadata:
      labels: {"app.kubernetes.io/instance":"keyquorum-coordinator","app.kubernetes.io/name":"keyquorum-coordinator"}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      terminationGracePeriodSeconds: 40
      securityContext: {"fsGroup":65532,"fsGroupChangePolicy":"OnRootMismatch","runAsGroup":65532,"runAsNonRoot":true,"runAsUser":65532,"seccompProfile":{"type":"RuntimeDefault"}}
      initContainers:
        - name: join
          args:
            - start
            - "--cluster=demo"
            - --board-listen=0.0.0.0:7444
            - --ledger-listen=0.0.0.0:7480
            - --blocks-listen=0.0.0.0:7410
            - "--address=keyquorum-coordinator.default.svc:7443"
            - --update
            - --listen=0.0.0.0:7443
            - --metrics-listen=0.0.0.0:9464
            - --dir=/var/lib/keyquorum/data
            - --no-start
          securityContext: {allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}}
          image: registry.example/keyquorum-coordinator@sha256:0000000000000000000000000000000000000000000000000000000000000000
          env:
            - {name: POD, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
          resources: {"requests":{"cpu":"250m","memory":"256Mi"}}
          volumeMounts:
            - {name: state, mountPath: /var/lib/keyquorum}
            - {name: tmp, mountPath: /tmp}
      containers:
        - name: coordinator
          securityContext: {"allowPrivilegeEscalation":false,"capabilities":{"drop":["ALL"]},"readOnlyRootFilesystem":true}
          args: [serve, --dir=/var/lib/keyquorum/data]
          startupProbe:
            tcpSocket: {port: 7444} # the only port until the first roster is signed
            timeoutSeconds: 15
            failureThreshold: 60
          livenessProbe:
            tcpSocket: {port: 7444} # the only port until the first roster is signed
            periodSeconds: 60
            timeoutSeconds: 15
          readinessProbe:
            httpGet: {path: "/readyz", port: 9464}
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 2
          image: registry.example/keyquorum-coordinator@sha256:0000000000000000000000000000000000000000000000000000000000000000
          env:
            - {name: POD, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
          resources: {"requests":{"cpu":"250m","memory":"256Mi"}}
          volumeMounts:
            - {name: state, mountPath: /var/lib/keyquorum}
            - {name: tmp, mountPath: /tmp}
      volumes:
        - {name: tmp, emptyDir: {medium: Memory, sizeLimit: 256Mi}}
  volumeClaimTemplates:
    - metadata: {name: state}
      spec:
        accessModes: [ReadWriteOnce]
        resources: {requests: {storage: 10Gi}}
