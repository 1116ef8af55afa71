{{- $network := .Values.network -}}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
{{ include "keyquorum.metadata" . }}
spec:
  podSelector:
    matchLabels: {{ include "keyquorum.labels" . }}
  policyTypes: [Ingress, Egress]
  {{- if ne .Values.role "worker" }}
  ingress:
    - from: {{ toJson $network.peers }}
      ports:
        {{- range include "keyquorum.ports" . | fromYaml }}
        - port: {{ . }}
        {{- end }}
    - from:
        - namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: {{ quote $network.monitoringNamespace }}}}
      ports:
        - port: 9464
  {{- end }}
  egress:
    - to: {{ toJson $network.peers }}
      ports:
        {{- range eq .Values.role "coordinator" | ternary $network.custodianPorts $network.coordinatorPorts }}
        - port: {{ . }}
        {{- end }}
    - to:
        - namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: kube-system}}
      ports: [{port: 53, protocol: UDP}, {port: 53, protocol: TCP}]
    {{- range $network.moreEgress }}
    - {{ toJson . }}
    {{- end }}
