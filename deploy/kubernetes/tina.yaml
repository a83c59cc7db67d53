# What the chart makes with its own values: helm template mine chart (.ci/deployment/kubernetes --write)
---
# Source: tina/templates/network.yaml
# Only the run's workers can reach its coordinator, and workers accept no connections. The dashboard requires a token.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: mine
spec:
  podSelector:
    matchLabels: { tina/run: mine, tina/role: run }
  ingress:
    - ports: [{ port: 7460 }]
    - ports: [{ port: 7461 }]
      from:
        - podSelector:
            matchLabels: { tina/run: mine, tina/role: worker }
---
# Source: tina/templates/network.yaml
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: mine-workers
spec:
  podSelector:
    matchLabels: { tina/run: mine, tina/role: worker }
  ingress: []
---
# Source: tina/templates/run.yaml
apiVersion: v1
kind: ConfigMap
metadata:
  name: mine
data:
  run.toml:
    |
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
---
# Source: tina/templates/run.yaml
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: mine
  annotations: { helm.sh/resource-policy: keep }
spec:
  accessModes: [ReadWriteOnce]
  resources:
    requests: { storage: 20Gi }
---
# Source: tina/templates/run.yaml
apiVersion: v1
kind: Service
metadata:
  name: mine
spec:
  selector: { tina/run: mine, tina/role: run }
  ports:
    - { name: coordinator, port: 7461 }
    - { name: page, port: 7460 }
---
# Source: tina/templates/run.yaml
apiVersion: batch/v1
kind: Job
metadata:
  name: mine
spec:
  podFailurePolicy:
    rules:
      - action: Ignore
        onPodConditions: [{ type: DisruptionTarget, status: "True" }]
      - action: Ignore
        onExitCodes: { operator: In, values: [3] }
      # The run has reported an error that a new pod would only repeat.
      - action: FailJob
        onExitCodes: { operator: In, values: [1, 2] }
  template:
    metadata:
      labels: { tina/run: mine, tina/role: run }
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        seccompProfile: { type: RuntimeDefault }
      restartPolicy: Never
      # This leaves time to finish the current step.
      terminationGracePeriodSeconds: 300
      containers:
        -
          name: tina
          image: tina
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          args:
            - up
            - /config/run.toml
            - --resume-or-start
            - --set=run.name=mine
            - --set=run.dir=/runs
            - --set=cluster.listen=0.0.0.0:7461
            - --set=cluster.start_timeout_s=1e6
            - --set=cluster.token_file=/secrets/token
            - --set=cluster.tls_cert=/secrets/coordinator.pem
            - --set=cluster.tls_key=/secrets/coordinator.key
            - --set=cluster.tls_ca=/secrets/ca.pem
          env:
            - { name: HF_HOME, value: /runs/.models }
          ports:
            - { name: coordinator, containerPort: 7461 }
            - { name: page, containerPort: 7460 }
          # The dashboard starts once the model's tokenizer has loaded.
          startupProbe:
            httpGet: { path: /healthz, port: page, scheme: HTTPS }
            periodSeconds: 5
            failureThreshold: 240
          livenessProbe:
            httpGet: { path: /healthz, port: page, scheme: HTTPS }
            timeoutSeconds: 10
            failureThreshold: 6
          resources:
            requests:
              cpu: 4
              memory: 8Gi
          volumeMounts:
            - { name: runs, mountPath: /runs }
            - { name: config, mountPath: /config }
            - { name: secrets, mountPath: /secrets }
            - { name: tmp, mountPath: /tmp }
            # The image's HOME, where the GPU driver caches compiled kernels.
            - { name: tmp, mountPath: /work }
      volumes:
        - name: runs
          persistentVolumeClaim: { claimName: mine }
        - name: config
          configMap: { name: mine }
        - name: secrets
          secret: { secretName: mine-run, defaultMode: 0440 }
        - name: tmp
          emptyDir: {}
---
# Source: tina/templates/workers.yaml
apiVersion: batch/v1
kind: Job
metadata:
  name: mine-workers
spec:
  parallelism: 2
  # A long run may lose and replace many workers.
  backoffLimit: 100000
  podFailurePolicy:
    rules:
      - action: Ignore
        onPodConditions: [{ type: DisruptionTarget, status: "True" }]
      - action: Ignore
        onExitCodes: { operator: In, values: [3] }
  template:
    metadata:
      labels: { tina/run: mine, tina/role: worker }
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        seccompProfile: { type: RuntimeDefault }
      restartPolicy: Never
      # Workers need no probes, because the coordinator stops those that make no progress.
      containers:
        -
          name: tina
          image: tina
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          args:
            - rollout-worker
            - --coordinator=https://mine:7461
            - --device=cpu
            - --token-file=/secrets/token
            - --ca=/secrets/ca.pem
          env:
            - { name: HF_HOME, value: /models }
          resources:
            requests:
              cpu: 4
              memory: 4Gi
          volumeMounts:
            - { name: secrets, mountPath: /secrets }
            - { name: models, mountPath: /models }
            - { name: tmp, mountPath: /tmp }
            # The image's HOME, where the GPU driver caches compiled kernels.
            - { name: tmp, mountPath: /work }
      volumes:
        - name: secrets
          secret: { secretName: mine-worker, defaultMode: 0440 }
        - name: models
          emptyDir: {}
        - name: tmp
          emptyDir: {}
