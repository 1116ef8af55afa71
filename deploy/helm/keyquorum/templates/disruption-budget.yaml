apiVersion: policy/v1
kind: PodDisruptionBudget
{{ include "keyquorum.metadata" . }}
spec:
  maxUnavailable: {{ or .Values.allowEviction (has .Values.role (list "worker" "webhook" "gateway")) (and (eq .Values.role "coordinator") (gt (int .Values.coordinator.replicas) 1)) | ternary 1 0 }}
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels: {{ include "keyquorum.labels" . }}
