# The image built from the Dockerfile.
image: tina

# The run's config (docs/configuration.md): --set-file config=mine.toml
config: |
  [run]
  steps = 200

  [model]
  source = "hf:HuggingFaceTB/SmolLM2-135M-Instruct"

  [data]
  source = "arithmetic:addmix"
  held_out = 100

  [[reward]]
  kind = "numeric"

  [rollout]
  workers = []

# Files to put next to the config, such as a dataset: --set-file files.train\.jsonl=train.jsonl
files: {}

# Coordinator and learner. On a GPU: limits of nvidia.com/gpu: 1, and learner.device = "cuda:0" in the config.
run:
  resources:
    requests: { cpu: 4, memory: 8Gi }
  nodeSelector: {}
  tolerations: []
  # Lets the `code` reward create its sandbox, by lifting this pod's seccomp and AppArmor profiles. It needs the image
  # target `code` or `gpu-code`, and Kubernetes 1.30 or later (docs/code.md).
  codeSandbox: false

# The volume for the run's output and model files. It is kept when the chart is uninstalled.
volume:
  size: 20Gi
  # If empty, the cluster's default is used.
  storageClass:

# A secret with HF_TOKEN, for gated or private models on the Hugging Face Hub. If empty, the pods have no token.
hubSecret:

# A secret with credentials for run.store, as environment variables (docs/clusters.md). If empty, the pods have none.
storeSecret:

workers:
  count: 2
  # Job: workers exit with the run. Deployment: `kubectl scale` and autoscalers work, and workers stay until scaled to 0.
  kind: Job
  # cuda:0 with limits of nvidia.com/gpu: 1
  device: cpu
  resources:
    requests: { cpu: 4, memory: 4Gi }
  # Select spot nodes by your cluster's labels, e.g. cloud.google.com/gke-spot: "true"
  nodeSelector: {}
  tolerations: []

# Starts a pod that serves the dashboard of a finished run, and gives `kubectl cp` access to its folder.
show: false
