{{- $job := eq .Values.workers.kind "Job" }}
apiVersion: {{ $job | ternary "batch/v1" "apps/v1" }}
kind: {{ .Values.workers.kind }}
metadata:
  name: {{ .Release.Name }}-workers
spec:
  {{- if $job }}
  parallelism: {{ .Values.workers.count }}
  # A long run may lose and replace many workers.
  backoffLimit: 100000
  {{- include "failures" . | nindent 2 }}
  {{- else }}
  replicas: {{ .Values.workers.count }}
  selector:
    matchLabels: { tina/run: {{ .Release.Name }}, tina/role: worker }
  {{- end }}
  template:
    metadata:
      labels: { tina/run: {{ .Release.Name }}, tina/role: worker }
    spec:
      {{- include "pod" . | nindent 6 }}
      restartPolicy: {{ $job | ternary "Never" "Always" }}
      # Workers need no probes, because the coordinator stops those that make no progress.
      containers:
        - {{- include "container" . | nindent 10 }}
          args:
            - rollout-worker
            - --coordinator=https://{{ .Release.Name }}:7461
            - --device={{ .Values.workers.device }}
            - --token-file=/secrets/token
            - --ca=/secrets/ca.pem
          {{- with compact (list .Values.hubSecret .Values.storeSecret) }}
          envFrom:
            {{- range . }}
            - secretRef: { name: {{ . }} }
            {{- end }}
          {{- end }}
          env:
            - { name: HF_HOME, value: /models }
          resources: {{- toYaml .Values.workers.resources | nindent 12 }}
          volumeMounts:
            - { name: secrets, mountPath: /secrets }
            - { name: models, mountPath: /models }
            - { name: tmp, mountPath: /tmp }
            # The image's HOME, where the GPU driver caches compiled kernels.
            - { name: tmp, mountPath: /work }
      volumes:
        - name: secrets
          secret: { secretName: {{ .Release.Name }}-worker, defaultMode: 0440 }
        - name: models
          emptyDir: {}
        - name: tmp
          emptyDir: {}
      {{- with .Values.workers.nodeSelector }}
      nodeSelector: {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.workers.tolerations }}
      tolerations: {{- toYaml . | nindent 8 }}
      {{- end }}
