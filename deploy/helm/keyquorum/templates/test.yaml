{{- $pods := printf "http://%s-pods.%s.svc" .Release.Name .Release.Namespace }}
{{- $asked := dict
  "coordinator" (list (print $pods ":9464/metrics") "keyquorum_coordinator_")
  "custodian" (list (print $pods ":9464/metrics") "keyquorum_custodian_serving 1")
  "gateway" (list (print $pods ":9464/readyz") "ok")
  "worker" (list (print $pods ":8080/healthz") "")
  "webhook" (list (printf "https://%s.%s.svc/metrics" .Release.Name .Release.Namespace) "keyquorum_admission_certificate_refused 0") }}
apiVersion: v1
kind: Pod
metadata:
  name: {{ .Release.Name }}-test
  labels: {app.kubernetes.io/name: keyquorum-task, app.kubernetes.io/instance: {{ quote .Release.Name }}}
  annotations: {helm.sh/hook: test, helm.sh/hook-delete-policy: before-hook-creation}
spec:
  {{- include "keyquorum.taskPod" . | nindent 2 }}
  automountServiceAccountToken: false
  containers:
    - name: test
      image: {{ .Values.image }}
      securityContext: {{ include "keyquorum.confined" . }}
      command:
        - python
        - -c
        - |
          import ssl, sys, urllib.request
          url, expected = sys.argv[1:]
          # Nothing secret is sent, so the webhook's certificate need not be verified.
          tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
          tls.check_hostname = False
          tls.verify_mode = ssl.CERT_NONE
          text = urllib.request.urlopen(url, timeout=30, context=tls).read().decode()
          sys.exit(0 if expected in text else f"{url} does not say {expected!r}. Read the pod's log.")
      args: {{ get $asked .Values.role | toJson }}
