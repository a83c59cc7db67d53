#!/bin/bash
# A run of Tina's as a Slurm job:
#
#     sbatch run.sh mine.toml
#
# It goes by its config's name (runs/mine), brings its workers along (workers.sh), and goes on where it was left when
# Slurm starts it again: after its time is up, after a node has failed. After `scancel` only `sbatch` starts it again.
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

# Mutual TLS: only who may read these files joins.
if [ ! -d "$certs" ]; then
    tina certs --out "$certs" --host "$host" >/dev/null
    rm "$certs/ca.key"
fi

# Those of this job's earlier life look for it where it was.
scancel --name="$workers"
sbatch --job-name="$workers" workers.sh "$PWD/runs/$name"
trap 'scancel --name="$workers"' EXIT

status=0
srun --cpus-per-task="$SLURM_CPUS_PER_TASK" tina up "$1" --resume-or-start \
    --set run.name="$name" --set run.dir="$PWD/runs" \
    --set cluster.listen=0.0.0.0:0 --set cluster.advertise="$host" --set cluster.start_timeout_s=1e6 \
    --set cluster.tls_cert="$certs/coordinator.pem" --set cluster.tls_key="$certs/coordinator.key" \
    --set cluster.tls_ca="$certs/ca.pem" --set cluster.tls_client_ca="$certs/ca.pem" || status=$?

# Asked to end before it was done: the time is up.
[ $status != 3 ] || scontrol requeue "$SLURM_JOB_ID"
exit $status
