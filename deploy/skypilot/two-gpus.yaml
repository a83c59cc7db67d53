# Rents a spot machine with two GPUs, tests them with `tina doctor --full`, and trains deploy/two-gpus.toml on them.
# The run is saved in a bucket, so SkyPilot can replace a machine that is preempted, and training continues there.
#
# In a checkout, with a wheel for Linux in dist/ and the dataset in problems.jsonl:
#
#     sky jobs launch deploy/skypilot/two-gpus.yaml --env STORE=s3://my-bucket/runs \
#         --env AWS_REGION=us-east-1 --secret AWS_ACCESS_KEY_ID --secret AWS_SECRET_ACCESS_KEY
#
# This task has not run on a real cloud. docs/clusters.md explains it.

name: tina-two-gpus

resources:
  accelerators: L40S:2
  use_spot: true
  disk_size: 100
  # Without this, only a lost machine is replaced. A crash would end the job, and so would the SIGTERM
  # that precedes a preemption.
  job_recovery:
    max_restarts_on_errors: 3

# SkyPilot leaves out what .gitignore lists, and so the wheel needs a mount of its own.
workdir: .
file_mounts:
  ~/wheels: dist

envs:
  # The value of run.store. Its bucket must exist.
  STORE: null
  # The bucket's region, which may differ from the machine's.
  AWS_REGION: null
  CONFIG: deploy/two-gpus.toml
  # Further options of `tina up`, separated by spaces.
  OPTIONS: --set data.source=problems.jsonl
  # Further options of `tina doctor --full`, such as `--model SOURCE`.
  DOCTOR_OPTIONS: ""
  # Cards or models that need PyTorch, such as T4s, need "cuda,torch".
  EXTRAS: cuda

secrets:
  AWS_ACCESS_KEY_ID: null
  AWS_SECRET_ACCESS_KEY: null

setup: |
  set -eu
  wheel=$(ls -t ~/wheels/tina_rl-*linux*_"$(uname -m)".whl | head -n 1)
  # Ubuntu's own images lack the package for virtual environments.
  if ! python3 -m venv ~/tina; then
    sudo apt-get update && sudo DEBIAN_FRONTEND=noninteractive apt-get install --yes python3-venv
    python3 -m venv --clear ~/tina
  fi
  ~/tina/bin/pip install --quiet "${wheel:?dist/ has no wheel for this machine}[$EXTRAS]"

# SkyPilot repeats this on each replacement, whose cards are new too. Cards that fail the test don't train.
run: |
  set -euf
  export PATH=~/tina/bin:$PATH
  tina doctor --full $DOCTOR_OPTIONS
  tina up "$CONFIG" --resume-or-start --set "run.store=$STORE" $OPTIONS &
  pid=$!
  trap 'kill $pid || true' INT TERM HUP
  # A signal interrupts `wait`, but the run still has to save its state.
  while kill -0 $pid 2> /dev/null; do wait $pid || true; done
  status=0
  wait $pid || status=$?
  # SkyPilot must not restart a run that `tina control stop` has ended.
  set +f
  if [ $status = 3 ] && tina status runs/* --json | grep '"reason": *"operator"' > /dev/null; then status=0; fi
  exit $status
