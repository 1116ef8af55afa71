{{- /* Refuses values that could not take effect. It renders nothing. */}}
{{- with .Values }}
{{- if eq .address "HOST:7443" }}
{{- fail "address is a placeholder. Leave it empty until you know the Service's address" }}
{{- end }}
{{- if and (eq .role "coordinator") (gt (int .coordinator.replicas) 1) (not (and .coordinator.database .storage.existingClaim)) }}
{{- fail "several coordinators need coordinator.database, and a ReadWriteMany claim in storage.existingClaim" }}
{{- end }}
{{- if and (eq .role "worker") (or .storage.existingClaim .monitoring.serviceMonitor .monitoring.prometheusRule) }}
{{- fail "workers have no metrics, and each needs its own volume: unset monitoring and storage.existingClaim" }}
{{- end }}
{{- if and .worker.stream (not (and (eq .role "worker") .worker.namespaces)) }}
{{- fail "worker.stream needs the role worker and worker.namespaces" }}
{{- end }}
{{- if and .worker.nodes (not (and (eq .role "worker") .worker.namespaces)) }}
{{- fail "worker.nodes needs the role worker and worker.namespaces" }}
{{- end }}
{{- if and (eq .role "gateway") .storage.existingClaim }}
{{- fail "each gateway needs its own volume: unset storage.existingClaim" }}
{{- end }}
{{- if and (eq .role "custodian") (eq .custodian.sealing "passphrase") (or .custodian.token .custodian.module) }}
{{- fail "custodian.token and custodian.module need custodian.sealing: pkcs11 or pkcs11-seeds" }}
{{- end }}
{{- if and (ne .role "custodian") .custodian.backup.schedule }}
{{- fail "custodian.backup is only for the role custodian" }}
{{- end }}
{{- end }}

{{- /* The running StatefulSet tells what is on the volume. */}}
{{- with lookup "apps/v1" "StatefulSet" .Release.Namespace .Release.Name }}
{{- if ne (get .spec.selector.matchLabels "app.kubernetes.io/name") (print "keyquorum-" $.Values.role) }}
{{- fail "role cannot change. Install another release" }}
{{- end }}
{{- if ne $.Values.role "gateway" }}
{{- $before := dict }}
{{- range .spec.template.spec.initContainers }}
{{- if eq .name "join" }}
{{- range .args }}{{ $pair := splitn "=" 2 . }}{{ $_ := set $before (trimSuffix "-listen" $pair._0) $pair._1 }}{{ end }}
{{- end }}
{{- end }}
{{- $now := dict }}
{{- range include "keyquorum.firstStart" $ | fromYamlArray }}{{ $pair := splitn "=" 2 . }}{{ $_ := set $now (trimSuffix "-listen" $pair._0) $pair._1 }}{{ end }}
{{- $fixed := list "cluster" "database" "store" "workloads" "channels" "id" "jurisdiction" "sealing" "token" "evidence" }}
{{- if and (dig "status" "readyReplicas" 0 .) (ne $.Values.role "worker") }}
{{- $fixed = concat $fixed (list "address" "words") }}
{{- end }}
{{- range $name := $fixed }}
{{- $was := get $before (print "--" $name) }}
{{- if and (ne $was (get $now (print "--" $name))) (not (has $name $.Values.allowChange)) }}
{{- fail (printf "%s is stored on the volume as %q, so a new value would not take effect. Keep it, or see allowChange in docs/guides/setup/helm.md" $name $was) }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}
