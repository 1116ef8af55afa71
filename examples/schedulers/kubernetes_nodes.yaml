# Runs one keyquorum job with `nodes = 4` as an indexed Job:
#     sed -e "s/JOB_ID/$JOB/" -e "s/NODES/4/" kubernetes_nodes.yaml | kubectl create -f -
# The webhook needs `nodes = true` (docs/guides/worker/placing-ranks.md).
apiVersion: batch/v1
kind: Job
metadata:
  name: keyquorum-JOB_ID
  namespace: keyquorum-jobs
spec:
  completionMode: Indexed
  completions: NODES
  parallelism: NODES
  # A worker that was killed gets a new pod. The others wait for it, and all continue from the checkpoint.
  backoffLimit: 3
  podReplacementPolicy: Failed
  podFailurePolicy:
    rules:
      # A preemption or a node's drain does not count towards that limit.
      - action: Ignore
        onPodConditions:
          - {type: DisruptionTarget, status: "True"}
      # The keyquorum job has failed, or the worker cannot run it. A new pod would not help.
      - action: FailJob
        onExitCodes: {operator: In, values: [1]}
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
