# A cluster of three layout servers, two sequencers and two chains of three.
#
#   kubectl create namespace milonga
#   milonga certs init                                              # once: the authority, in ./certs
#   deploy/kubernetes/certs.sh | kubectl -n milonga apply -f -      # certificates, as secrets
#   kubectl -n milonga apply -f deploy/kubernetes/milonga.yaml
#   kubectl -n milonga port-forward service/dashboard 9750          # then open http://127.0.0.1:9750/
#
# Build the image with deploy/image/build.sh. Push it to a registry, or load it on every node, as with
# `kind load docker-image milonga:latest`. A rescheduled unit keeps its name and volume, which costs
# one term and no copy. Names are resolved again when an address changes.
#
# Validated against the schemas of Kubernetes 1.37 (kubernetes-validate, strict), but not run on a
# cluster yet. Servers with the same arguments run in containers with deploy/compose.
apiVersion: v1
kind: Service
metadata: {name: layout, labels: {app.kubernetes.io/name: milonga}}
spec:
  clusterIP: None
  # Servers must find each other before they are ready.
  publishNotReadyAddresses: true
  selector: {app.kubernetes.io/name: milonga, app.kubernetes.io/component: layout}
  ports: [{name: quic, port: 7001, protocol: UDP}, {name: admin, port: 9701}]
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: layout}
spec:
  maxUnavailable: 1
  selector: {matchLabels: {app.kubernetes.io/name: milonga, app.kubernetes.io/component: layout}}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: layout, labels: {app.kubernetes.io/name: milonga}}
spec:
  serviceName: layout
  replicas: 3
  podManagementPolicy: Parallel
  selector: {matchLabels: {app.kubernetes.io/name: milonga, app.kubernetes.io/component: layout}}
  template:
    metadata:
      labels: {app.kubernetes.io/name: milonga, app.kubernetes.io/component: layout}
      annotations: {prometheus.io/scrape: "true", prometheus.io/port: "9701"}
    spec:
      terminationGracePeriodSeconds: 20
      securityContext: {runAsNonRoot: true, runAsUser: 65532, runAsGroup: 65532, fsGroup: 65532, seccompProfile: {type: RuntimeDefault}}
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector: {matchLabels: {app.kubernetes.io/name: milonga, app.kubernetes.io/component: layout}}
      containers:
      - name: layout
        image: milonga:latest
        imagePullPolicy: IfNotPresent
        args: ["layout", "--name", "$(POD)", "--listen", "0.0.0.0:7001", "--admin", "0.0.0.0:9701", "--certs", "/certs", "--layout", "layout-0.layout:7001,layout-1.layout:7001,layout-2.layout:7001", "--caretaker-cert", "/certs/caretaker.pem", "--caretaker-key", "/certs/caretaker.key", "--dir", "/data/store"]
        env: [{name: POD, valueFrom: {fieldRef: {fieldPath: metadata.name}}}]
        ports: [{name: quic, containerPort: 7001, protocol: UDP}, {name: admin, containerPort: 9701}]
        livenessProbe: {httpGet: {path: /livez, port: admin}, periodSeconds: 10, failureThreshold: 6}
        readinessProbe: {httpGet: {path: /readyz, port: admin}, periodSeconds: 5, timeoutSeconds: 5}
        resources: {requests: {cpu: 250m, memory: 256Mi}}
        securityContext: {allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}}
        volumeMounts: [{name: certs, mountPath: /certs, readOnly: true}, {name: data, mountPath: /data}]
      volumes: [{name: certs, secret: {secretName: milonga-layout, defaultMode: 0440}}]
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        resources: {requests: {storage: 5Gi}}
---
apiVersion: v1
kind: Service
metadata: {name: sequencer, labels: {app.kubernetes.io/name: milonga}}
spec:
  clusterIP: None
  # Servers must find each other before they are ready.
  publishNotReadyAddresses: true
  selector: {app.kubernetes.io/name: milonga, app.kubernetes.io/component: sequencer}
  ports: [{name: quic, port: 7011, protocol: UDP}, {name: admin, port: 9711}]
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: sequencer}
spec:
  maxUnavailable: 1
  selector: {matchLabels: {app.kubernetes.io/name: milonga, app.kubernetes.io/component: sequencer}}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: sequencer, labels: {app.kubernetes.io/name: milonga}}
spec:
  serviceName: sequencer
  replicas: 2
  podManagementPolicy: Parallel
  selector: {matchLabels: {app.kubernetes.io/name: milonga, app.kubernetes.io/component: sequencer}}
  template:
    metadata:
      labels: {app.kubernetes.io/name: milonga, app.kubernetes.io/component: sequencer}
      annotations: {prometheus.io/scrape: "true", prometheus.io/port: "9711"}
    spec:
      terminationGracePeriodSeconds: 20
      securityContext: {runAsNonRoot: true, runAsUser: 65532, runAsGroup: 65532, fsGroup: 65532, seccompProfile: {type: RuntimeDefault}}
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector: {matchLabels: {app.kubernetes.io/name: milonga, app.kubernetes.io/component: sequencer}}
      containers:
      - name: sequencer
        image: milonga:latest
        imagePullPolicy: IfNotPresent
        args: ["sequencer", "--name", "$(POD)", "--listen", "0.0.0.0:7011", "--admin", "0.0.0.0:9711", "--certs", "/certs", "--layout", "layout-0.layout:7001,layout-1.layout:7001,layout-2.layout:7001"]
        env: [{name: POD, valueFrom: {fieldRef: {fieldPath: metadata.name}}}]
        ports: [{name: quic, containerPort: 7011, protocol: UDP}, {name: admin, containerPort: 9711}]
        livenessProbe: {httpGet: {path: /livez, port: admin}, periodSeconds: 10, failureThreshold: 6}
        readinessProbe: {httpGet: {path: /readyz, port: admin}, periodSeconds: 5, timeoutSeconds: 5}
        resources: {requests: {cpu: 250m, memory: 256Mi}}
        securityContext: {allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}}
        volumeMounts: [{name: certs, mountPath: /certs, readOnly: true}]
      volumes: [{name: certs, secret: {secretName: milonga-sequencer, defaultMode: 0440}}]
---
apiVersion: v1
kind: Service
metadata: {name: unit, labels: {app.kubernetes.io/name: milonga}}
spec:
  clusterIP: None
  # Servers must find each other before they are ready.
  publishNotReadyAddresses: true
  selector: {app.kubernetes.io/name: milonga, app.kubernetes.io/component: unit}
  ports: [{name: quic, port: 7021, protocol: UDP}, {name: admin, port: 9721}]
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: unit}
spec:
  maxUnavailable: 1
  selector: {matchLabels: {app.kubernetes.io/name: milonga, app.kubernetes.io/component: unit}}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: unit, labels: {app.kubernetes.io/name: milonga}}
spec:
  serviceName: unit
  replicas: 6
  podManagementPolicy: Parallel
  selector: {matchLabels: {app.kubernetes.io/name: milonga, app.kubernetes.io/component: unit}}
  template:
    metadata:
      labels: {app.kubernetes.io/name: milonga, app.kubernetes.io/component: unit}
      annotations: {prometheus.io/scrape: "true", prometheus.io/port: "9721"}
    spec:
      terminationGracePeriodSeconds: 20
      securityContext: {runAsNonRoot: true, runAsUser: 65532, runAsGroup: 65532, fsGroup: 65532, seccompProfile: {type: RuntimeDefault}}
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector: {matchLabels: {app.kubernetes.io/name: milonga, app.kubernetes.io/component: unit}}
      containers:
      - name: logunit
        image: milonga:latest
        imagePullPolicy: IfNotPresent
        args: ["logunit", "--name", "$(POD)", "--listen", "0.0.0.0:7021", "--admin", "0.0.0.0:9721", "--certs", "/certs", "--layout", "layout-0.layout:7001,layout-1.layout:7001,layout-2.layout:7001", "--dir", "/data/store"]
        env: [{name: POD, valueFrom: {fieldRef: {fieldPath: metadata.name}}}]
        ports: [{name: quic, containerPort: 7021, protocol: UDP}, {name: admin, containerPort: 9721}]
        livenessProbe: {httpGet: {path: /livez, port: admin}, periodSeconds: 10, failureThreshold: 6}
        readinessProbe: {httpGet: {path: /readyz, port: admin}, periodSeconds: 5, timeoutSeconds: 5}
        resources: {requests: {cpu: 250m, memory: 256Mi}}
        securityContext: {allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}}
        volumeMounts: [{name: certs, mountPath: /certs, readOnly: true}, {name: data, mountPath: /data}]
      volumes: [{name: certs, secret: {secretName: milonga-unit, defaultMode: 0440}}]
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        resources: {requests: {storage: 100Gi}}
---
apiVersion: v1
kind: ConfigMap
metadata: {name: milonga}
data:
  milonga.toml: |
    layout = ["layout-0.layout:7001", "layout-1.layout:7001", "layout-2.layout:7001"]
    ca = "/certs/ca.pem"
    cert = "/certs/admin.pem"
    key = "/certs/admin.key"
---
apiVersion: batch/v1
kind: Job
metadata: {name: milonga-init}
spec:
  backoffLimit: 20
  template:
    spec:
      restartPolicy: OnFailure
      securityContext: {runAsNonRoot: true, runAsUser: 65532, runAsGroup: 65532, fsGroup: 65532, seccompProfile: {type: RuntimeDefault}}
      containers:
      - name: init
        image: milonga:latest
        imagePullPolicy: IfNotPresent
        args: ["--cluster", "/etc/milonga/milonga.toml", "--deadline", "5m", "cluster", "init", "--wait", "--layout", "layout-0.layout:7001,layout-1.layout:7001,layout-2.layout:7001",
          "--sequencer", "sequencer-0.sequencer:7011", "--standby", "sequencer-1.sequencer:7011",
          "--chain", "unit-0.unit:7021,unit-1.unit:7021,unit-2.unit:7021", "--chain", "unit-3.unit:7021,unit-4.unit:7021,unit-5.unit:7021"]
        securityContext: {allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}}
        volumeMounts: [{name: certs, mountPath: /certs, readOnly: true}, {name: config, mountPath: /etc/milonga}]
      volumes: [{name: certs, secret: {secretName: milonga-admin, defaultMode: 0440}}, {name: config, configMap: {name: milonga}}]
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: dashboard, labels: {app.kubernetes.io/name: milonga}}
spec:
  selector: {matchLabels: {app.kubernetes.io/name: milonga, app.kubernetes.io/component: dashboard}}
  template:
    metadata: {labels: {app.kubernetes.io/name: milonga, app.kubernetes.io/component: dashboard}}
    spec:
      securityContext: {runAsNonRoot: true, runAsUser: 65532, runAsGroup: 65532, fsGroup: 65532, seccompProfile: {type: RuntimeDefault}}
      containers:
      - name: dashboard
        image: milonga:latest
        imagePullPolicy: IfNotPresent
        args: ["--cluster", "/etc/milonga/milonga.toml", "dashboard", "--listen", "0.0.0.0:9750"]
        ports: [{name: http, containerPort: 9750}]
        readinessProbe: {httpGet: {path: /livez, port: http}}
        securityContext: {allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}}
        volumeMounts: [{name: certs, mountPath: /certs, readOnly: true}, {name: config, mountPath: /etc/milonga}]
      volumes: [{name: certs, secret: {secretName: milonga-admin, defaultMode: 0440}}, {name: config, configMap: {name: milonga}}]
---
apiVersion: v1
kind: Service
metadata: {name: dashboard}
spec:
  selector: {app.kubernetes.io/name: milonga, app.kubernetes.io/component: dashboard}
  ports: [{name: http, port: 9750}]
