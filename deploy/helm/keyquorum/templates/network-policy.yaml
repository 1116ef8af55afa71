{{- $network := .Values.network -}}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
{{ include "keyquorum.metadata" . }}
spec:
  podSelector:
    matchLabels: {{ include "keyquorum.labels" . }}
  policyTypes: [Ingress, Egress]
  {{- if eq .Values.role "webhook" }}
  ingress: # the API server uses the host's network, which no selector matches
    - ports: [{port: 8443}]
  {{- else }}
  ingress:
    - from:
        - podSelector: {matchLabels: {app.kubernetes.io/name: keyquorum-task, app.kubernetes.io/instance: {{ quote .Release.Name }}}}
      ports: {{ get (dict "coordinator" "[{port: 9464}]" "custodian" "[{port: 9464}, {port: 7445}]" "worker" "[{port: 8080}]" "gateway" "[{port: 9464}]") .Values.role }}
  {{- if ne .Values.role "worker" }}
    - from: {{ eq .Values.role "gateway" | ternary .Values.gateway.callers $network.peers | toJson }}
      ports:
        {{- range include "keyquorum.ports" . | fromYaml }}
        - port: {{ . }}
        {{- end }}
    - from:
        - namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: {{ quote $network.monitoringNamespace }}}}
      ports:
        - port: 9464
  {{- end }}
  {{- if .Values.worker.nodes }}
    - from: [{podSelector: {matchLabels: {app.kubernetes.io/name: keyquorum-worker}}}]
      ports: [{port: 51820, endPort: 51883, protocol: UDP}]
  {{- end }}
  egress:
    {{- if .Values.worker.nodes }}
    - to: [{podSelector: {matchLabels: {app.kubernetes.io/name: keyquorum-worker}}}]
      ports: [{port: 51820, endPort: 51883, protocol: UDP}]
    {{- end }}
    - to: {{ toJson $network.peers }}
      ports:
        {{- range eq .Values.role "coordinator" | ternary $network.custodianPorts $network.coordinatorPorts }}
        - port: {{ . }}
        {{- end }}
        {{- if eq .Values.role "worker" }}
        - port: {{ $network.blocksPort }}
        {{- end }}
    - to:
        - namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: kube-system}}
      ports: [{port: 53, protocol: UDP}, {port: 53, protocol: TCP}]
    {{- range $network.moreEgress }}
    - {{ toJson . }}
    {{- end }}
  {{- end }}
