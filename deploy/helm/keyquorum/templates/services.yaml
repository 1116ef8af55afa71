{{- if ne .Values.role "webhook" }}
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}-pods
  {{- include "keyquorum.marks" . }}
spec:
  clusterIP: None
  selector: {{ include "keyquorum.labels" . }}
{{- if ne .Values.role "worker" }}
  ports:
    - {name: metrics, port: 9464}
{{- end }}
{{- if has .Values.role (list "coordinator" "custodian") }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}
  labels: {{ include "keyquorum.labels" . }}
  {{- with merge (dict) .Values.serviceAnnotations .Values.annotations }}
  annotations: {{ toJson . }}
  {{- end }}
spec:
  type: {{ .Values.serviceType }}
  {{- if ne .Values.serviceType "ClusterIP" }}
  externalTrafficPolicy: Local # the network policy needs the caller's address
  {{- end }}
  {{- if not (and (eq .Values.role "coordinator") (gt (int .Values.coordinator.replicas) 1)) }}
  publishNotReadyAddresses: true # there is no other pod, and members join before a coordinator is ready
  {{- end }}
  selector: {{ include "keyquorum.labels" . }}
  ports:
    {{- range $name, $port := include "keyquorum.ports" . | fromYaml }}
    - {name: {{ $name }}, port: {{ $port }}}
    {{- end }}
{{- end }}
{{- end }}
