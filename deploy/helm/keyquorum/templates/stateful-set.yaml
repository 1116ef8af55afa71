{{- if not (has .Values.role (list "webhook" "gateway")) }}
{{- $role := .Values.role }}
{{- $worker := eq $role "worker" }}
{{- $several := and (eq $role "coordinator") (gt (int .Values.coordinator.replicas) 1) }}
{{- $pool := and $worker .Values.worker.poolSecret }}
apiVersion: apps/v1
kind: StatefulSet
{{ include "keyquorum.metadata" . }}
spec:
  serviceName: {{ .Release.Name }}-pods
  replicas: {{ ternary .Values.worker.replicas (ternary .Values.coordinator.replicas 1 $several) $worker }}
  podManagementPolicy: Parallel
  selector:
    matchLabels: {{ include "keyquorum.labels" . }}
  template:
    metadata:
      {{- include "keyquorum.podMetadata" . | nindent 6 }}
    spec:
      {{- include "keyquorum.placement" . | nindent 6 }}
      terminationGracePeriodSeconds: {{ ternary (add .Values.worker.drainSeconds 15) 40 $worker }}
      {{- if and $worker .Values.worker.runtimeClassName }}
      runtimeClassName: {{ .Values.worker.runtimeClassName }}
      {{- end }}
      securityContext: {{ include "keyquorum.podSecurity" . }}
      initContainers:
        {{- range .Values.extraInitContainers }}
        - {{ toJson . }}
        {{- end }}
        - name: join
          args:
            {{- include "keyquorum.firstStart" . | nindent 12 }}
          securityContext: {{ include "keyquorum.confined" . }}
          {{- include "keyquorum.container" . | nindent 10 }}
          {{- if $pool }}
            - {name: pool, mountPath: /etc/keyquorum-pool, readOnly: true}
          {{- end }}
      containers:
        - name: {{ $role }}
          {{- $context := include "keyquorum.confined" . | fromYaml }}
          {{- if and $worker .Values.worker.namespaces }}
          {{- $context = merge $context (dict "seccompProfile" (dict "type" "Unconfined") "appArmorProfile" (dict "type" "Unconfined")) }}
          {{- end }}
          securityContext: {{ toJson $context }}
          {{- $alive := "httpGet: {path: /healthz, port: 8080}" }}
          {{- $ready := printf "exec: {command: [keyquorum-%s, status, --dir=/var/lib/keyquorum/data]}" $role }}
          {{- if $worker }}
          {{- $ready = $alive }}
          args: [run, --dir=/var/lib/keyquorum/data, "--health-listen=0.0.0.0:8080", --drain={{ int .Values.worker.drainSeconds }}]
          {{- else if eq $role "custodian" }}
          {{- $alive = $ready }}
          args: [serve, --dir=/var/lib/keyquorum/data, --passphrase-file=/etc/keyquorum/passphrase]
          {{- else }}
          {{- $alive = "tcpSocket: {port: 7444} # the only port until the first roster is signed" }}
          {{- /* The Service drops replicas that fail, but members, custodians' tunnels and callers may still need them. */}}
          {{- $ready = printf "httpGet: {path: %q, port: 9464}" (ternary "/readyz?or-needed" "/readyz" $several) }}
          args: [serve, --dir=/var/lib/keyquorum/data]
          {{- end }}
          startupProbe:
            {{ $alive }}
            timeoutSeconds: 15
            failureThreshold: 60
          livenessProbe:
            {{ $alive }}
            periodSeconds: 60
            timeoutSeconds: 15
          readinessProbe:
            {{ $ready }}
            {{- if eq $role "coordinator" }}
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 2
            {{- else }}
            periodSeconds: 30
            timeoutSeconds: 15
            {{- end }}
          {{- include "keyquorum.container" . | nindent 10 }}
      volumes:
        - {name: tmp, emptyDir: {medium: Memory, sizeLimit: 256Mi}}
        {{- with .Values.storage.existingClaim }}
        - {name: state, persistentVolumeClaim: {claimName: {{ quote . }}}}
        {{- end }}
        {{- with include "keyquorum.device" . }}
        - {name: device, hostPath: {path: {{ . }}}} # Kata takes a path below /dev from the guest
        {{- end }}
        {{- if .Values.worker.nodes }}
        - {name: tun, hostPath: {path: /dev/net/tun}}
        {{- end }}
        {{- if .Values.worker.stream }}
        - {name: fuse, hostPath: {path: /dev/fuse}}
        {{- end }}
        {{- if $pool }}
        - {name: pool, secret: {secretName: {{ quote $pool }}, defaultMode: 0440}}
        {{- end }}
        {{- range .Values.extraVolumes }}
        - {{ toJson . }}
        {{- end }}
        {{- if eq $role "custodian" }}
        - {name: passphrase, secret: {secretName: {{ .Values.custodian.passphraseSecret }}, defaultMode: 0440}}
        {{- else if $worker }}
        - {name: scratch, emptyDir: {medium: Memory, sizeLimit: {{ .Values.worker.scratch }}}}
        {{- with .Values.worker.evidenceConfigMap }}
        - {name: evidence, configMap: {name: {{ . }}}}
        {{- end }}
        {{- end }}
  {{- if not .Values.storage.existingClaim }}
  volumeClaimTemplates:
    - metadata: {name: state}
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.className }}
        storageClassName: {{ . }}
        {{- end }}
        resources: {requests: {storage: {{ .Values.storage.size }}}}
  {{- end }}
{{- end }}
