#!/bin/sh
# Runs one keyquorum job on a Slurm node:  sbatch --gpus=1 slurm.sh JOB [WORKER_FOLDER]
#SBATCH --job-name=keyquorum
#SBATCH --requeue
# The worker gets SIGTERM a minute before the time limit. It saves a checkpoint, and gives the job back.
#SBATCH --signal=B:TERM@60

exec keyquorum-worker run --dir "${2:-/etc/keyquorum}" --job "$1"
