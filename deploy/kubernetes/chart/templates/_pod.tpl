{{- /* What all pods have in common: no root, no rights, nothing of the cluster's. */ -}}
{{- define "pod" -}}
automountServiceAccountToken: false
enableServiceLinks: false
securityContext:
  runAsNonRoot: true
  runAsUser: 65532
  runAsGroup: 65532
  fsGroup: 65532
  seccompProfile: { type: RuntimeDefault }
{{- end }}

{{- /* run.yaml adds to the securityContext, so it comes last. */ -}}
{{- define "container" -}}
name: tina
image: {{ .Values.image }}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: { drop: [ALL] }
{{- end }}

{{- /* A pod that had to go counts for nothing: its node was taken, or it was asked to end before it was done (3). */ -}}
{{- define "failures" -}}
podFailurePolicy:
  rules:
    - action: Ignore
      onPodConditions: [{ type: DisruptionTarget, status: "True" }]
    - action: Ignore
      onExitCodes: { operator: In, values: [3] }
{{- end }}
