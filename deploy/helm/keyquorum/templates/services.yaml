apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}-pods
  labels: {{ include "keyquorum.labels" . }}
spec:
  clusterIP: None
  selector: {{ include "keyquorum.labels" . }}
{{- if ne .Values.role "worker" }}
  ports:
    - {name: metrics, port: 9464}
---
apiVersion: v1
kind: Service
{{ include "keyquorum.metadata" . }}
spec:
  type: {{ .Values.serviceType }}
  {{- if ne .Values.serviceType "ClusterIP" }}
  externalTrafficPolicy: Local # the network policy needs the caller's address
  {{- end }}
  publishNotReadyAddresses: true # there is no other pod, and members join before a coordinator is ready
  selector: {{ include "keyquorum.labels" . }}
  ports:
    {{- range $name, $port := include "keyquorum.ports" . | fromYaml }}
    - {name: {{ $name }}, port: {{ $port }}}
    {{- end }}
{{- end }}
