{{- if ternary .Release.IsInstall .Values.init (kindIs "invalid" .Values.init) }}
# Begins the cluster, unless a machine has one. An upgrade leaves it out, so that the loss of all
# volumes is not hidden by an empty cluster. It is no post-install hook: under `--wait`, Helm runs
# those once the pods are ready, and the pods are ready only after this Job.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ .Release.Name }}-init-{{ .Release.Revision }}
  labels: {{- include "milonga.labels" . | nindent 4 }}
spec:
  backoffLimit: 20
  template:
    metadata:
      labels:
        {{- include "milonga.labels" . | nindent 8 }}
        app.kubernetes.io/component: init
        {{- with .Values.podLabels }}{{ toYaml . | nindent 8 }}{{ end }}
    spec:
      {{- include "milonga.pod" . | nindent 6 }}
      restartPolicy: Never
      containers:
        - name: init
          {{- include "milonga.container" . | nindent 10 }}
          args:
            - --cluster=/config/milonga.toml
            - node
            - init
            - --deadline=10m
            {{- with (.Values.restore).url }}
            - {{ printf "--restore=%s" . | quote }}
            {{- end }}
            {{- range (.Values.restore).flags }}
            - {{ quote . }}
            {{- end }}
          {{- if (.Values.archive).keySecretName }}
          env:
            - {name: MILONGA_BACKUP_KEY_FILE, value: /archive/key}
          {{- end }}
          {{- with (.Values.archive).secretName }}
          envFrom:
            - secretRef: {name: {{ quote . }}}
          {{- end }}
          resources:
            requests: {cpu: 50m, memory: {{ if (.Values.restore).url }}512Mi{{ else }}64Mi{{ end }}}
          volumeMounts:
            - {name: certs, mountPath: /certs, readOnly: true}
            - {name: config, mountPath: /config, readOnly: true}
            {{- if (.Values.archive).keySecretName }}
            - {name: archive, mountPath: /archive, readOnly: true}
            {{- end }}
{{- end }}
