apiVersion: policy/v1
kind: PodDisruptionBudget
{{ include "keyquorum.metadata" . }}
spec:
  maxUnavailable: {{ or .Values.allowEviction (eq .Values.role "worker") | ternary 1 0 }}
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels: {{ include "keyquorum.labels" . }}
