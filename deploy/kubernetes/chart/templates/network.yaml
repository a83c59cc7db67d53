# Only the run's workers can reach its coordinator, and workers accept no connections. The dashboard requires a token.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ .Release.Name }}
spec:
  podSelector:
    matchLabels: { tina/run: {{ .Release.Name }}, tina/role: run }
  ingress:
    - ports: [{ port: 7460 }]
    - ports: [{ port: 7461 }]
      from:
        - podSelector:
            matchLabels: { tina/run: {{ .Release.Name }}, tina/role: worker }
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ .Release.Name }}-workers
spec:
  podSelector:
    matchLabels: { tina/run: {{ .Release.Name }}, tina/role: worker }
  ingress: []
