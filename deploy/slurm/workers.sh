#!/bin/bash
# Runs rollout workers as a job array. They are requeued after preemption or a time limit. run.sh submits this script.
# To add workers at any time:
#
#     sbatch --array=1-8 workers.sh runs/mine
#
#SBATCH --job-name=tina-workers --output=%x-%a.log --open-mode=append
#SBATCH --partition=preempt --requeue
#SBATCH --array=1-2
#SBATCH --cpus-per-task=8
#SBATCH --time=1-00:00:00 --signal=TERM@60
set -u

status=0
srun --cpus-per-task="$SLURM_CPUS_PER_TASK" tina rollout-worker --run "$1" --device cpu || status=$?

# Exit code 3 means that the worker was stopped early, here by the time limit. One worker's SLURM_JOB_ID is that of the
# whole array, so using it would requeue all the others too.
[ $status != 3 ] || scontrol requeue "${SLURM_ARRAY_JOB_ID}_$SLURM_ARRAY_TASK_ID"
exit $status
