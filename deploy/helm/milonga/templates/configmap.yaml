# The cluster file of the Job, and of commands under `kubectl exec`.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ .Release.Name }}
  labels: {{- include "milonga.labels" . | nindent 4 }}
data:
  milonga.toml: |
    layout = {{ include "milonga.addresses" (dict "root" . "count" .Values.replicas) | splitList "," | toJson }}
    ca = "/certs/ca.pem"
    cert = "/certs/{{ .Release.Name }}-0.pem"
    key = "/certs/{{ .Release.Name }}-0.key"
