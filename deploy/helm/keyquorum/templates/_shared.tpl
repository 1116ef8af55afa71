{{- define "keyquorum.labels" -}}
{app.kubernetes.io/name: keyquorum-{{ .Values.role }}, app.kubernetes.io/instance: {{ quote .Release.Name }}}
{{- end }}

{{- define "keyquorum.metadata" -}}
metadata:
  name: {{ .Release.Name }}
  {{- include "keyquorum.marks" . }}
{{- end }}

{{- define "keyquorum.marks" }}
  labels: {{ include "keyquorum.labels" . }}
  {{- with .Values.annotations }}
  annotations: {{ toJson . }}
  {{- end }}
{{- end }}

{{- define "keyquorum.address" -}}
{{ .Values.address | default (printf "%s.%s.svc:7443" .Release.Name .Release.Namespace) }}
{{- end }}

{{/* The attestation device in the worker's guest, or nothing. */}}
{{- define "keyquorum.device" -}}
{{- with .Values.worker }}
{{- $words := splitList "-" .runtimeClassName }}
{{- if ne $.Values.role "worker" }}
{{- else if ne .device "auto" }}{{ .device }}
{{- else if or (ne (first $words) "kata") (has .evidence (list "development" "nitro")) }}
{{- else if has "snp" $words }}/dev/sev-guest
{{- else if has "tdx" $words }}/dev/tdx_guest
{{- end }}
{{- end }}
{{- end }}

{{- define "keyquorum.podMetadata" -}}
labels: {{ merge (include "keyquorum.labels" . | fromYaml) .Values.podLabels | toJson }}
{{- with .Values.podAnnotations }}
annotations: {{ toJson . }}
{{- end }}
{{- end }}

{{- define "keyquorum.placement" -}}
automountServiceAccountToken: false
enableServiceLinks: false
{{- range $name, $value := pick .Values "imagePullSecrets" "nodeSelector" "tolerations" "affinity" "topologySpreadConstraints" "priorityClassName" "serviceAccountName" }}
{{- if $value }}
{{ $name }}: {{ toJson $value }}
{{- end }}
{{- end }}
{{- end }}

{{/* OnRootMismatch: otherwise each start would open the key files to the group. */}}
{{- define "keyquorum.podSecurity" -}}
{{- $user := 65532 }}
{{- if and (eq .Values.role "worker") (ne (toString .Values.worker.runAsUser) "auto") }}
{{- $user = int .Values.worker.runAsUser }}
{{- else if include "keyquorum.device" . }}
{{- $user = 0 }}
{{- end }}
{{- $context := dict "runAsNonRoot" (ne $user 0) "runAsUser" $user "runAsGroup" 65532 "fsGroup" 65532 "fsGroupChangePolicy" "OnRootMismatch" "seccompProfile" (dict "type" "RuntimeDefault") }}
{{- mergeOverwrite $context .Values.podSecurityContext | toJson }}
{{- end }}

{{- define "keyquorum.confined" -}}
{allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}}
{{- end }}

{{/* What the pods of CronJobs and tests have in common. */}}
{{- define "keyquorum.taskPod" -}}
restartPolicy: Never
enableServiceLinks: false
imagePullSecrets: {{ toJson .Values.imagePullSecrets }}
tolerations: {{ toJson .Values.tolerations }}
securityContext: {{ include "keyquorum.podSecurity" . }}
{{- end }}

{{/* The ports that other organisations reach, by name. */}}
{{- define "keyquorum.ports" -}}
{{- if eq .Values.role "coordinator" }}{api: 7443, board: 7444, ledger: 7480{{ if not .Values.coordinator.store }}, blocks: 7410{{ end }}{{ if .Values.coordinator.workloads }}, workloads: 7445{{ end }}{{ if .Values.coordinator.channels }}, channels: 7446{{ end }}}{{ else if eq .Values.role "gateway" }}{https: 8200}{{ else }}{api: 7443}{{ end }}
{{- end }}

{{/* The command that creates the role's folder. It ends at once if that was done before. */}}
{{- define "keyquorum.firstStart" -}}
{{- with .Values -}}
{{- if eq .role "coordinator" -}}
- start
- {{ required "set coordinator.cluster" .coordinator.cluster | print "--cluster=" | quote }}
- --board-listen=0.0.0.0:7444
- --ledger-listen=0.0.0.0:7480
{{- if gt (int .coordinator.replicas) 1 }}
- --blocks-listen=none # a replica accepts only the URLs that it has signed
{{- else if not .coordinator.store }}
- --blocks-listen=0.0.0.0:7410
{{- end }}
{{- if .coordinator.workloads }}
- --workloads-listen=0.0.0.0:7445
{{- end }}
{{- if .coordinator.channels }}
- --channels-listen=0.0.0.0:7446
{{- end }}
{{- range $name, $value := pick .coordinator "database" "store" }}
{{- if $value }}
- {{ printf "--%s=%s" $name $value | quote }}
{{- end }}
{{- end }}
{{- else if and (eq .role "worker") .worker.poolSecret -}}
- join
{{- with .link }}
- {{ quote . }}
{{- end }}
- --pool-secret=/etc/keyquorum-pool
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
{{- if ne .custodian.sealing "passphrase" }}
- --lock={{ .custodian.sealing }}
- {{ required "set custodian.token" .custodian.token | print "--token=" | quote }}
- {{ required "set custodian.module" .custodian.module | print "--module=" | quote }}
{{- end }}
- --admin-listen={{ empty .custodian.backup.schedule | ternary "127.0.0.1" "0.0.0.0" }}:7445
{{- end }}
{{- if eq .role "worker" }}
- --name=$(POD)
- {{ print "--evidence=" .worker.evidence | quote }}
{{- else }}
- {{ include "keyquorum.address" $ | print "--address=" | quote }}
- --update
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
  {{- if .Values.worker.nodes }}
  - {name: KEYQUORUM_NODE_ADDRESS, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
  {{- end }}
  {{- range .Values.env }}
  - {{ toJson . }}
  {{- end }}
  {{- if and (eq .Values.role "coordinator") .Values.coordinator.databaseSecret }}
  - {name: PGPASSWORD, valueFrom: {secretKeyRef: {name: {{ quote .Values.coordinator.databaseSecret }}, key: password}}}
  {{- end }}
{{- with .Values.envFrom }}
envFrom: {{ toJson . }}
{{- end }}
resources: {{ toJson .Values.resources }}
volumeMounts:
  - {name: state, mountPath: /var/lib/keyquorum}
  - {name: tmp, mountPath: /tmp}
  {{- with include "keyquorum.device" . }}
  - {name: device, mountPath: {{ . }}}
  {{- end }}
  {{- if .Values.worker.nodes }}
  - {name: tun, mountPath: /dev/net/tun}
  {{- end }}
  {{- if .Values.worker.stream }}
  - {name: fuse, mountPath: /dev/fuse}
  {{- end }}
  {{- range .Values.extraVolumeMounts }}
  - {{ toJson . }}
  {{- end }}
  {{- if eq .Values.role "custodian" }}
  - {name: passphrase, mountPath: /etc/keyquorum, readOnly: true}
  {{- else if eq .Values.role "worker" }}
  - {name: scratch, mountPath: /dev/shm}
  {{- if .Values.worker.evidenceConfigMap }}
  - {name: evidence, mountPath: /etc/keyquorum, readOnly: true}
  {{- end }}
  {{- end }}
{{- end }}
