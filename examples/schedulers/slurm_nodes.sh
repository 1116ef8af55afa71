#!/bin/sh
# Runs one keyquorum job with `nodes = 4` on four Slurm nodes:  sbatch -N 4 slurm_nodes.sh JOB [WORKER_FOLDER]
#SBATCH --job-name=keyquorum
#SBATCH --ntasks-per-node=1
#SBATCH --exclusive
# To stop a step, Slurm signals the job's own processes too. The keyquorum job then fails, and cannot continue.
#SBATCH --no-requeue

# If the job fails, its workers still upload their logs. So Slurm must not kill them when the first one has ended.
exec srun --kill-on-bad-exit=0 --wait=0 --label keyquorum-worker run --dir "${2:-/etc/keyquorum}" --job "$1"
