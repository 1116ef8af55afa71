{{- define "keyquorum.labels" -}}
{app.kubernetes.io/name: keyquorum-{{ .Values.role }}, app.kubernetes.io/instance: {{ quote .Release.Name }}}
{{- end }}

{{- define "keyquorum.metadata" -}}
metadata:
  name: {{ .Release.Name }}
  labels: {{ include "keyquorum.labels" . }}
{{- end }}

{{/* The ports that other organisations reach, by name. */}}
{{- define "keyquorum.ports" -}}
{{- if eq .Values.role "coordinator" }}{api: 7443, board: 7444, ledger: 7480}{{ else }}{api: 7443}{{ end }}
{{- end }}

{{/* The command that creates the role's folder. It ends at once if that was done before. */}}
{{- define "keyquorum.firstStart" -}}
{{- with .Values -}}
{{- if eq .role "coordinator" -}}
- start
- {{ required "set coordinator.cluster" .coordinator.cluster | print "--cluster=" | quote }}
- --board-listen=0.0.0.0:7444
- --ledger-listen=0.0.0.0:7480
{{- else -}}
- join
- {{ required "set link to the coordinator's link" .link | quote }}
- {{ required "set words to the operator's words" .words | print "--words=" | quote }}
{{- end }}
{{- if eq .role "custodian" }}
- {{ required "set custodian.id" .custodian.id | print "--id=" | quote }}
- {{ required "set custodian.jurisdiction" .custodian.jurisdiction | print "--jurisdiction=" | quote }}
- --accept={{ .custodian.accept }}
- --passphrase-file=/etc/keyquorum/passphrase
{{- end }}
{{- if eq .role "worker" }}
- --name=$(POD)
- {{ print "--evidence=" .worker.evidence | quote }}
{{- else }}
- {{ required "set address to HOST:7443" .address | print "--address=" | quote }}
- --listen=0.0.0.0:7443
- --metrics-listen=0.0.0.0:9464
{{- end }}
- --dir=/var/lib/keyquorum/data
- --no-start
{{- end }}
{{- end }}

{{/* What both containers have. */}}
{{- define "keyquorum.container" -}}
image: {{ .Values.image }}
env:
  - {name: POD, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
  {{- range .Values.env }}
  - {{ toJson . }}
  {{- end }}
resources: {{ toJson .Values.resources }}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
volumeMounts:
  - {name: state, mountPath: /var/lib/keyquorum}
  - {name: tmp, mountPath: /tmp}
  {{- if eq .Values.role "custodian" }}
  - {name: passphrase, mountPath: /etc/keyquorum, readOnly: true}
  {{- else if eq .Values.role "worker" }}
  - {name: scratch, mountPath: /dev/shm}
  {{- if .Values.worker.evidenceConfigMap }}
  - {name: evidence, mountPath: /etc/keyquorum, readOnly: true}
  {{- end }}
  {{- end }}
{{- end }}
