#!/bin/sh
# Runs one keyquorum job with `nodes = 4` on four Slurm nodes:  sbatch -N 4 slurm_nodes.sh JOB [WORKER_FOLDER]
#SBATCH --job-name=keyquorum
#SBATCH --ntasks-per-node=1
#SBATCH --exclusive
# If a node fails, Slurm finds other nodes, and the job continues from its checkpoint.
#SBATCH --requeue
# Each worker gets SIGTERM a minute before the time limit. They save a checkpoint, and give the job back.
#SBATCH --signal=TERM@60

# If the job fails, its workers still upload their logs. So Slurm must not kill them when the first one has ended.
exec srun --kill-on-bad-exit=0 --wait=0 --label keyquorum-worker run --dir "${2:-/etc/keyquorum}" --job "$1"
