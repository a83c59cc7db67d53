#!/bin/bash
# Runs Tina as a Slurm job:
#
#     sbatch run.sh mine.toml
#
# The run is named after its config (runs/mine) and submits its own workers (workers.sh). It resumes when Slurm requeues
# it after a time limit or a node failure. After `scancel`, resume it with `sbatch`.
#
#SBATCH --job-name=tina --output=%x-%j.log --open-mode=append
#SBATCH --partition=main
#SBATCH --cpus-per-task=8
#SBATCH --time=1-00:00:00
#SBATCH --signal=TERM@300 --requeue
set -eu

name=$(basename "$1" .toml)
host=$(hostname)
certs=$PWD/certs/$host
workers=$SLURM_JOB_NAME-$SLURM_JOB_ID-workers

# With mutual TLS, only users who can read these files can join.
if [ ! -d "$certs" ]; then
    tina certs --out "$certs" --host "$host" >/dev/null
    rm "$certs/ca.key"
fi

# Workers from before a requeue may still be queued or running, and new ones replace them.
scancel --name="$workers"
sbatch --job-name="$workers" workers.sh "$PWD/runs/$name"
trap 'scancel --name="$workers"' EXIT

status=0
srun --cpus-per-task="$SLURM_CPUS_PER_TASK" tina up "$1" --resume-or-start \
    --set run.name="$name" --set run.dir="$PWD/runs" \
    --set cluster.listen=0.0.0.0:0 --set cluster.advertise="$host" --set cluster.start_timeout_s=1e6 \
    --set cluster.tls_cert="$certs/coordinator.pem" --set cluster.tls_key="$certs/coordinator.key" \
    --set cluster.tls_ca="$certs/ca.pem" --set cluster.tls_client_ca="$certs/ca.pem" || status=$?

# Exit code 3 means that the run was stopped early, here by the time limit.
[ $status != 3 ] || scontrol requeue "$SLURM_JOB_ID"
exit $status
