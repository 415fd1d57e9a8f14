{{/* Objects are named after the release alone, since secret.sh puts these names into certificates. */}}

{{- define "milonga.labels" -}}
app.kubernetes.io/name: milonga
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{/* Selects the machines, and not the pod of the Job. */}}
{{- define "milonga.machineLabels" -}}
{{ include "milonga.labels" . }}
app.kubernetes.io/component: machine
{{- end }}

{{/* All addresses of a pod. A node whose kernel has no IPv6 refuses [::]. */}}
{{- define "milonga.anyHost" -}}
{{ if .Values.ipv6 }}[::]{{ else }}0.0.0.0{{ end }}
{{- end }}

{{- define "milonga.peerDomain" -}}
{{ .Release.Name }}-peers.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end }}

{{/* The addresses of the first `count` machines, separated by commas. */}}
{{- define "milonga.addresses" -}}
{{- range $number := until (int .count) -}}
{{ if $number }},{{ end }}{{ $.root.Release.Name }}-{{ $number }}.{{ include "milonga.peerDomain" $.root }}:7000
{{- end -}}
{{- end }}

{{/* The part of a pod that the machines and the Job share. */}}
{{- define "milonga.pod" -}}
# A cloud's role brings a token of its own.
automountServiceAccountToken: false
{{- with .Values.serviceAccountName }}
serviceAccountName: {{ quote . }}
{{- end }}
enableServiceLinks: false
securityContext:
  runAsNonRoot: true
  runAsUser: 65532
  runAsGroup: 65532
  fsGroup: 65532
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}
imagePullSecrets: {{ toJson .Values.image.pullSecrets }}
nodeSelector: {{ toJson .Values.nodeSelector }}
tolerations: {{ toJson .Values.tolerations }}
volumes:
  - name: certs
    secret:
      secretName: {{ .Values.secretName | default (printf "%s-certs" .Release.Name) }}
      # The files belong to root and to fsGroup. Milonga refuses a key that others can read.
      defaultMode: 0440
  - name: config
    configMap:
      name: {{ .Release.Name }}
  {{- with (.Values.archive).keySecretName }}
  - name: archive
    secret:
      secretName: {{ quote . }}
      defaultMode: 0440
  {{- end }}
{{- end }}

{{- define "milonga.container" -}}
image: "{{ .Values.image.repository }}:{{ .Values.image.tag }}"
imagePullPolicy: {{ .Values.image.pullPolicy }}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
terminationMessagePolicy: FallbackToLogsOnError
{{- end }}
