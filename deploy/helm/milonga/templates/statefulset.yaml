{{- $any := include "milonga.anyHost" . -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ .Release.Name }}
  labels: {{- include "milonga.labels" . | nindent 4 }}
spec:
  serviceName: {{ .Release.Name }}-peers
  replicas: {{ .Values.replicas }}
  # No machine is ready before a majority runs. Updates still replace one pod at a time.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {{- include "milonga.machineLabels" . | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "milonga.machineLabels" . | nindent 8 }}
        {{- with .Values.podLabels }}{{ toYaml . | nindent 8 }}{{ end }}
      annotations: {{ toJson .Values.podAnnotations }}
    spec:
      {{- include "milonga.pod" . | nindent 6 }}
      # A hand-over takes up to half a minute.
      terminationGracePeriodSeconds: 60
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: {{ .Values.topologyKey }}
              labelSelector:
                matchLabels: {{- include "milonga.machineLabels" . | nindent 18 }}
      containers:
        - name: milonga
          {{- include "milonga.container" . | nindent 10 }}
          args:
            - start
            - --dir=/data
            - --certs=/certs
            - --name=$(POD_NAME)
            - --listen={{ $any }}:7000
            - --advertise=$(POD_NAME).{{ include "milonga.peerDomain" . }}
            # Only the first three, so that a change of `replicas` restarts no pod.
            - --peers={{ include "milonga.addresses" (dict "root" . "count" (min 3 .Values.replicas)) }}
            - --etcd={{ $any }}:2379
            - --kafka={{ $any }}:9092
            - --admin={{ $any }}:9700
            {{- if .Values.plaintext }}
            - --plaintext
            {{- end }}
            {{- with .Values.outside }}
            {{- if .domain }}
            {{- $options := prepend (.options | default list) "" | join "," }}
            - --etcd-listener=outside={{ $any }}:12379,advertise=$(POD_NAME).{{ .domain }}:12379{{ $options }}
            - --kafka-listener=outside={{ $any }}:19092,advertise=$(POD_NAME).{{ .domain }}:19092{{ $options }}
            {{- end }}
            {{- end }}
            # All pods get their listeners from this template.
            - --change-listeners
            {{- range .Values.flags }}
            - {{ quote . }}
            {{- end }}
          env:
            - name: POD_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            # For commands under `kubectl exec`.
            - {name: MILONGA_CLUSTER, value: /config/milonga.toml}
            {{- if (.Values.archive).keySecretName }}
            - {name: MILONGA_BACKUP_KEY_FILE, value: /archive/key}
            {{- end }}
          {{- with (.Values.archive).secretName }}
          envFrom:
            - secretRef: {name: {{ quote . }}}
          {{- end }}
          ports:
            - {name: peers, containerPort: 7000, protocol: UDP}
            - {name: etcd, containerPort: 2379}
            - {name: kafka, containerPort: 9092}
            - {name: admin, containerPort: 9700}
            {{- if (.Values.outside).domain }}
            - {name: etcd-outside, containerPort: 12379}
            - {name: kafka-outside, containerPort: 19092}
            {{- end }}
          # The port opens once the log units have read their files.
          startupProbe:
            httpGet: {path: /livez, port: admin}
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 900
          # Independent of other machines: a restart would not bring a majority back.
          livenessProbe:
            httpGet: {path: /livez, port: admin}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          # The machine holds its share and its front ends serve, so the next one may be stopped. A full
          # disk leaves the pods in the Service, for consumers, etcd's clients and deletions.
          readinessProbe:
            httpGet: {path: "/readyz?exclude=bulk", port: admin}
            periodSeconds: 2
            timeoutSeconds: 5
            failureThreshold: 3
          resources: {{ toJson .Values.resources }}
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: certs, mountPath: /certs, readOnly: true}
            - {name: config, mountPath: /config, readOnly: true}
            {{- if (.Values.archive).keySecretName }}
            - {name: archive, mountPath: /archive, readOnly: true}
            {{- end }}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.className }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests:
            storage: {{ .Values.storage.size }}
