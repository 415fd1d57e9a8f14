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
