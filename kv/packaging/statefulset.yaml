# Runs three replicas with TLS in the `default` namespace. Create their Secret first:
#
#   kv init config --replicas 'kv-{}.kv.default.svc'
#   cd config && kubectl create secret generic kv \
#     --from-file=cluster.yaml --from-file=ca.pem --from-file=replica.pem --from-file=replica.key
#
# Clients connect to https://kv.default.svc:2379. The replicas only become ready once you have run
# `kv bootstrap`. docs/deployment.md shows that, and how to upgrade, resize and restore the cluster.
apiVersion: v1
kind: Service
metadata: { name: kv }
spec:
  clusterIP: None
  # Nodes have to find each other in DNS before any of them can become ready.
  publishNotReadyAddresses: true
  selector: { app: kv }
  ports:
    - { name: raft, port: 7101 }
    - { name: clients, port: 2379 }
    - { name: metrics, port: 7201 }
---
apiVersion: apps/v1
kind: StatefulSet
metadata: { name: kv }
spec:
  serviceName: kv
  replicas: 3
  # Start all pods at once. By default, the second would wait for the first to become ready, which
  # it cannot do alone.
  podManagementPolicy: Parallel
  # Replace the pods with `scripts/roll-out`. With `Parallel`, Kubernetes' own rolling update deletes
  # a pod even while another is down, and up to 1.33 it ignores `minReadySeconds`.
  updateStrategy: { type: OnDelete }
  # A restarted node compares its state with the others a moment after it is ready. `roll-out` waits
  # this long, and stops if the node has diverged. Allow more time if comparing your data takes longer.
  minReadySeconds: 30
  # Kubernetes keeps the volumes when you scale down or delete this, unless a
  # `persistentVolumeClaimRetentionPolicy` says otherwise. Do not add one: with `Delete`, scaling to
  # zero would delete all data.
  selector: { matchLabels: { app: kv } }
  template:
    metadata:
      labels: { app: kv }
      annotations: { prometheus.io/scrape: "true", prometheus.io/port: "7201" }
    spec:
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector: { matchLabels: { app: kv } }
      containers:
        - name: kv
          image: kv
          command: [kv, serve]
          env:
            - { name: KV_CONFIG, value: /etc/kv/cluster.yaml }
            - { name: KV_CA, value: /etc/kv/ca.pem }
          ports:
            - { name: raft, containerPort: 7101 }
            - { name: clients, containerPort: 2379 }
            - { name: metrics, containerPort: 7201 }
          volumeMounts:
            - { name: data, mountPath: /var/lib/kv }
            - { name: config, mountPath: /etc/kv, readOnly: true }
          # A node only answers once it has verified and loaded its store. This allows ten minutes.
          startupProbe:
            httpGet: { path: /livez, port: 7201 }
            periodSeconds: 2
            failureThreshold: 300
          readinessProbe:
            httpGet: { path: /readyz, port: 7201 }
            periodSeconds: 2
            timeoutSeconds: 5
          livenessProbe:
            httpGet: { path: /livez, port: 7201 }
            timeoutSeconds: 5
            failureThreshold: 6
      volumes: [{ name: config, secret: { secretName: kv } }]
  volumeClaimTemplates:
    - metadata: { name: data }
      spec:
        accessModes: [ReadWriteOnce]
        resources: { requests: { storage: 10Gi } }
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: { name: kv }
spec:
  maxUnavailable: 1
  selector: { matchLabels: { app: kv } }
