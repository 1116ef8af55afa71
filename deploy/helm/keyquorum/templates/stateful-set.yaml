{{- $role := .Values.role }}
{{- $worker := eq $role "worker" }}
{{- $user := ternary (int .Values.worker.runAsUser) 65532 $worker -}}
apiVersion: apps/v1
kind: StatefulSet
{{ include "keyquorum.metadata" . }}
spec:
  serviceName: {{ .Release.Name }}-pods
  replicas: {{ ternary .Values.worker.replicas 1 $worker }}
  podManagementPolicy: Parallel
  selector:
    matchLabels: {{ include "keyquorum.labels" . }}
  template:
    metadata:
      labels: {{ include "keyquorum.labels" . }}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      terminationGracePeriodSeconds: {{ ternary (add .Values.worker.drainSeconds 15) 40 $worker }}
      {{- if and $worker .Values.worker.runtimeClassName }}
      runtimeClassName: {{ .Values.worker.runtimeClassName }}
      {{- end }}
      {{- range $name, $value := pick .Values "imagePullSecrets" "nodeSelector" "tolerations" }}
      {{- if $value }}
      {{ $name }}: {{ toJson $value }}
      {{- end }}
      {{- end }}
      securityContext:
        runAsNonRoot: {{ ne $user 0 }}
        runAsUser: {{ $user }}
        runAsGroup: 65532
        fsGroup: 65532
        fsGroupChangePolicy: OnRootMismatch # otherwise each start would open the key files to the group
        seccompProfile: {type: RuntimeDefault}
      initContainers:
        - name: join
          args:
            {{- include "keyquorum.firstStart" . | nindent 12 }}
          {{- include "keyquorum.container" . | nindent 10 }}
      containers:
        - name: {{ $role }}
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
            periodSeconds: 30
            timeoutSeconds: 15
          {{- include "keyquorum.container" . | nindent 10 }}
      volumes:
        - {name: tmp, emptyDir: {medium: Memory, sizeLimit: 256Mi}}
        {{- if eq $role "custodian" }}
        - {name: passphrase, secret: {secretName: {{ .Values.custodian.passphraseSecret }}, defaultMode: 0440}}
        {{- else if $worker }}
        - {name: scratch, emptyDir: {medium: Memory, sizeLimit: {{ .Values.worker.scratch }}}}
        {{- with .Values.worker.evidenceConfigMap }}
        - {name: evidence, configMap: {name: {{ . }}}}
        {{- end }}
        {{- end }}
  volumeClaimTemplates:
    - metadata: {name: state}
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.className }}
        storageClassName: {{ . }}
        {{- end }}
        resources: {requests: {storage: {{ .Values.storage.size }}}}
