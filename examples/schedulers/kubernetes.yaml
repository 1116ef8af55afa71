# Runs one keyquorum job as a Kubernetes Job:  sed "s/JOB_ID/$JOB/" kubernetes.yaml | kubectl create -f -
# The webhook adds the worker's container, its GPUs and the confidential runtime (docs/guides/worker/kubernetes.md).
apiVersion: batch/v1
kind: Job
metadata:
  name: keyquorum-JOB_ID
  namespace: keyquorum-jobs
spec:
  backoffLimit: 0
  podReplacementPolicy: Failed
  podFailurePolicy:
    rules:
      # After a preemption or a node's drain, a new pod continues from the checkpoint.
      - action: Ignore
        onPodConditions:
          - {type: DisruptionTarget, status: "True"}
  template:
    metadata:
      annotations:
        compute.secure/require-attestation: "true"
        compute.secure/job-id: "JOB_ID"
    spec:
      restartPolicy: Never
      terminationGracePeriodSeconds: 40
      serviceAccountName: keyquorum-worker
      automountServiceAccountToken: false
      containers: []
