apiVersion: batch/v1
kind: Job
metadata:
  name: {{ .Release.Name }}
spec:
  {{- include "failures" . | nindent 2 }}
      # The run has reported an error that a new pod would only repeat.
      - action: FailJob
        onExitCodes: { operator: In, values: [1, 2] }
  template:
    metadata:
      labels: { tina/run: {{ .Release.Name }}, tina/role: run }
    spec:
      {{- include "pod" . | nindent 6 }}
      restartPolicy: Never
      # This leaves time to finish the current step.
      terminationGracePeriodSeconds: 300
      containers:
        - {{- include "container" . | nindent 10 }}
            {{- if .Values.run.codeSandbox }}
            # The default profiles forbid the namespaces and mounts that bubblewrap needs.
            seccompProfile: { type: Unconfined }
            appArmorProfile: { type: Unconfined }
            {{- end }}
          args:
            - up
            - /config/run.toml
            - --resume-or-start
            - --set=run.name={{ .Release.Name }}
            - --set=run.dir=/runs
            - --set=cluster.listen=0.0.0.0:7461
            - --set=cluster.start_timeout_s=1e6
            - --set=cluster.token_file=/secrets/token
            - --set=cluster.tls_cert=/secrets/coordinator.pem
            - --set=cluster.tls_key=/secrets/coordinator.key
            - --set=cluster.tls_ca=/secrets/ca.pem
          {{- with compact (list .Values.hubSecret .Values.storeSecret) }}
          envFrom:
            {{- range . }}
            - secretRef: { name: {{ . }} }
            {{- end }}
          {{- end }}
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
          resources: {{- toYaml .Values.run.resources | nindent 12 }}
          volumeMounts:
            - { name: runs, mountPath: /runs }
            - { name: config, mountPath: /config }
            - { name: secrets, mountPath: /secrets }
            - { name: tmp, mountPath: /tmp }
            # The image's HOME, where the GPU driver caches compiled kernels.
            - { name: tmp, mountPath: /work }
      volumes:
        - name: runs
          persistentVolumeClaim: { claimName: {{ .Release.Name }} }
        - name: config
          configMap: { name: {{ .Release.Name }} }
        - name: secrets
          secret: { secretName: {{ .Release.Name }}-run, defaultMode: 0440 }
        - name: tmp
          emptyDir: {}
      {{- with .Values.run.nodeSelector }}
      nodeSelector: {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.run.tolerations }}
      tolerations: {{- toYaml . | nindent 8 }}
      {{- end }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ .Release.Name }}
data:
  run.toml: {{- toYaml .Values.config | nindent 4 }}
  {{- with .Values.files }}
  {{- toYaml . | nindent 2 }}
  {{- end }}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: {{ .Release.Name }}
  annotations: { helm.sh/resource-policy: keep }
spec:
  accessModes: [ReadWriteOnce]
  resources:
    requests: { storage: {{ .Values.volume.size }} }
  {{- with .Values.volume.storageClass }}
  storageClassName: {{ . }}
  {{- end }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}
spec:
  selector: { tina/run: {{ .Release.Name }}, tina/role: run }
  ports:
    - { name: coordinator, port: 7461 }
    - { name: page, port: 7460 }
