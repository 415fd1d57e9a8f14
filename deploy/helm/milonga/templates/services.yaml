# Gives each machine its name, for other machines and for Kafka's clients.
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}-peers
  labels: {{- include "milonga.labels" . | nindent 4 }}
spec:
  clusterIP: None
  # A machine becomes ready only after others have reached it.
  publishNotReadyAddresses: true
  selector: {{- include "milonga.machineLabels" . | nindent 4 }}
  ports:
    - {name: peers, port: 7000, targetPort: peers, protocol: UDP}
    - {name: admin, port: 9700, targetPort: admin}
---
# Leads to the ready machines. Kafka's clients only bootstrap here.
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}
  labels: {{- include "milonga.labels" . | nindent 4 }}
spec:
  selector: {{- include "milonga.machineLabels" . | nindent 4 }}
  ports:
    - {name: etcd, port: 2379, targetPort: etcd}
    - {name: kafka, port: 9092, targetPort: kafka}
{{- if (.Values.outside).domain }}
{{- range $number := until (int .Values.replicas) }}
{{- $pod := printf "%s-%d" $.Release.Name $number }}
---
# Leads clients outside of Kubernetes to one machine.
apiVersion: v1
kind: Service
metadata:
  name: {{ $pod }}-outside
  labels: {{- include "milonga.labels" $ | nindent 4 }}
  {{- $name := dict "external-dns.alpha.kubernetes.io/hostname" (printf "%s.%s" $pod $.Values.outside.domain) }}
  annotations: {{ merge dict ($.Values.outside.annotations | default dict) $name | toJson }}
spec:
  type: {{ $.Values.outside.serviceType | default "LoadBalancer" }}
  # Other machines name this one as a leader before it has caught up.
  publishNotReadyAddresses: true
  selector:
    statefulset.kubernetes.io/pod-name: {{ $pod }}
  ports:
    - {name: etcd, port: 12379, targetPort: etcd-outside}
    - {name: kafka, port: 19092, targetPort: kafka-outside}
{{- end }}
{{- end }}
