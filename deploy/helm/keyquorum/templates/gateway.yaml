{{- if eq .Values.role "gateway" }}
{{- $gateway := .Values.gateway }}
# A running gateway follows this file, so a change needs no new pods.
apiVersion: v1
kind: ConfigMap
{{ include "keyquorum.metadata" . }}
data:
  gateway.toml: {{ required "set gateway.config to the text of gateway.toml" $gateway.config | toJson }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}
  labels: {{ include "keyquorum.labels" . }}
  annotations: {{ merge (dict) .Values.serviceAnnotations .Values.annotations | toJson }}
spec:
  type: ClusterIP # a gateway belongs next to its applications, whatever serviceType says
  selector: {{ include "keyquorum.labels" . }}
  ports: [{name: https, port: 8200}]
---
apiVersion: apps/v1
kind: StatefulSet
{{ include "keyquorum.metadata" . }}
spec:
  serviceName: {{ .Release.Name }}-pods
  replicas: {{ $gateway.replicas }}
  podManagementPolicy: Parallel
  selector:
    matchLabels: {{ include "keyquorum.labels" . }}
  template:
    metadata:
      {{- include "keyquorum.podMetadata" . | nindent 6 }}
    spec:
      {{- include "keyquorum.placement" . | nindent 6 }}
      terminationGracePeriodSeconds: 40
      securityContext: {{ include "keyquorum.podSecurity" . }}
      initContainers:
        {{- range .Values.extraInitContainers }}
        - {{ toJson . }}
        {{- end }}
        - name: profile
          command:
            - python
            - -c
            - |
              # The gateway renews its certificate and follows rosters on the volume. Only a new Secret replaces them.
              import hashlib, pathlib, sys, tarfile
              archive, folder = map(pathlib.Path, sys.argv[1:])
              digest, unpacked = hashlib.sha256(archive.read_bytes()).hexdigest(), folder / "unpacked"
              if not unpacked.exists() or unpacked.read_text() != digest:
                  with tarfile.open(archive) as files:
                      files.extractall(folder)
                  unpacked.write_text(digest)
          args: [/etc/keyquorum-profile/profile.tgz, /var/lib/keyquorum/data]
          securityContext: {{ include "keyquorum.confined" . }}
          {{- include "keyquorum.container" . | nindent 10 }}
            - {name: profile, mountPath: /etc/keyquorum-profile, readOnly: true}
      containers:
        - name: gateway
          args:
            - gateway
            - serve
            - --config=/etc/keyquorum/gateway.toml
            - --profile=/var/lib/keyquorum/data/profile.toml
            - --passphrase-file=/etc/keyquorum-profile/passphrase
            - --listen=0.0.0.0:8200
            - --tls-certificate=/etc/keyquorum-tls/tls.crt
            - --tls-key=/etc/keyquorum-tls/tls.key
            {{- if $gateway.allowClassicalTls }}
            - --allow-classical-tls
            {{- end }}
            - --metrics-listen=0.0.0.0:9464
          securityContext: {{ include "keyquorum.confined" . }}
          # Not /readyz: without a quorum for one key, the other keys must still be served, and callers told why.
          startupProbe: {httpGet: {path: /healthz, port: 9464}, periodSeconds: 2, failureThreshold: 60}
          readinessProbe: {httpGet: {path: /healthz, port: 9464}, periodSeconds: 10, timeoutSeconds: 5}
          livenessProbe: {httpGet: {path: /healthz, port: 9464}, periodSeconds: 30, timeoutSeconds: 15}
          lifecycle: {preStop: {sleep: {seconds: 5}}} # until the Service sends no more requests
          {{- include "keyquorum.container" . | nindent 10 }}
            - {name: configuration, mountPath: /etc/keyquorum, readOnly: true}
            - {name: profile, mountPath: /etc/keyquorum-profile, readOnly: true}
            - {name: tls, mountPath: /etc/keyquorum-tls, readOnly: true}
      volumes:
        - {name: tmp, emptyDir: {medium: Memory, sizeLimit: 16Mi}}
        - {name: configuration, configMap: {name: {{ .Release.Name }}}}
        - {name: profile, secret: {secretName: {{ quote $gateway.profileSecret }}, defaultMode: 0440}}
        - {name: tls, secret: {secretName: {{ required "set gateway.tlsSecret" $gateway.tlsSecret | quote }}, defaultMode: 0440}}
        {{- range .Values.extraVolumes }}
        - {{ toJson . }}
        {{- end }}
  volumeClaimTemplates:
    - metadata: {name: state}
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.className }}
        storageClassName: {{ . }}
        {{- end }}
        resources: {requests: {storage: {{ .Values.storage.size }}}}
{{- end }}
