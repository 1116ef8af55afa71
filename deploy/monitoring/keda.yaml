# Scales a pool of workers with the queue, down to zero (docs/guides/worker/pools.md). It needs KEDA 2.
apiVersion: keda.sh/v1alpha1
kind: ScaledObject
metadata:
  name: gpu
spec:
  scaleTargetRef:
    kind: StatefulSet
    name: gpu # the Helm release, which has the pool's name
  minReplicaCount: 0
  maxReplicaCount: 8 # at most the pool's `replicas` in cluster.yaml
  pollingInterval: 15
  cooldownPeriod: 300
  advanced:
    horizontalPodAutoscalerConfig:
      behavior:
        # A StatefulSet removes its last replica first, even if that one runs a job. So the pool shrinks only to zero.
        scaleDown:
          selectPolicy: Disabled
  triggers:
    - type: prometheus
      metadata:
        serverAddress: http://prometheus-operated.monitoring:9090
        # The jobs that a worker has or could take. Each coordinator reports all of them.
        # Beside a worker without GPUs, an empty pool's jobs wait for `gpus`.
        query: |
          max(
            sum by (instance) (keyquorum_coordinator_jobs_waiting{reason=~"any-worker|free-worker|gpus"})
            + sum by (instance) (keyquorum_coordinator_jobs{state=~"claimed|attesting|running|uploading"})
          )
        threshold: "1" # jobs for each worker
        # By default, an unreachable coordinator would look like an empty queue, and all workers would stop.
        ignoreNullValues: "false"
