# The replicas are not ready until you have run `queue bootstrap`, once. See operations.md.
apiVersion: v1
kind: Service
metadata: { name: queue }
spec:
  clusterIP: None
  # No node is ready before the nodes have found each other.
  publishNotReadyAddresses: true
  selector: { app: queue }
  ports: [{ name: raft, port: 7000 }]
---
apiVersion: apps/v1
kind: StatefulSet
metadata: { name: queue }
spec:
  serviceName: queue
  replicas: 3
  # For the same reason.
  podManagementPolicy: Parallel
  # Kubernetes keeps the volumes when you scale down or delete this, unless a
  # `persistentVolumeClaimRetentionPolicy` says otherwise. Do not add one: with `Delete`, scaling to
  # zero would delete all data.
  selector: { matchLabels: { app: queue } }
  template:
    metadata: { labels: { app: queue } }
    spec:
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector: { matchLabels: { app: queue } }
      containers:
        - name: queue
          image: queue
          command: [queue]
          env:
            - { name: RAFT_CLUSTER, value: queue }
            - { name: RAFT_NODES, value: "queue-{}.queue:7000" }
            - { name: RAFT_LISTEN, value: "0.0.0.0:7000" }
            - { name: RAFT_DATA, value: /data/node }
            - { name: RAFT_AUTO_JOIN, value: "true" }
          ports: [{ name: raft, containerPort: 7000 }]
          volumeMounts: [{ name: data, mountPath: /data }]
          # A node may have to wait for its name to appear in the DNS before it listens.
          startupProbe:
            exec: { command: [queue, health, --live, --nodes, "127.0.0.1:7000"] }
            periodSeconds: 2
            timeoutSeconds: 5
            failureThreshold: 300
          readinessProbe:
            exec: { command: [queue, health, --nodes, "127.0.0.1:7000"] }
            periodSeconds: 2
            timeoutSeconds: 5
          livenessProbe:
            exec: { command: [queue, health, --live, --nodes, "127.0.0.1:7000"] }
            timeoutSeconds: 5
            failureThreshold: 6
  volumeClaimTemplates:
    - metadata: { name: data }
      spec:
        accessModes: [ReadWriteOnce]
        resources: { requests: { storage: 10Gi } }
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: { name: queue }
spec:
  maxUnavailable: 1
  selector: { matchLabels: { app: queue } }
