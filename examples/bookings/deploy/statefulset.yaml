# The replicas need the Secret `bookings`, and are not ready until you have run `bookings bootstrap`,
# once. See ../README.md.
apiVersion: v1
kind: Service
metadata: { name: bookings }
spec:
  clusterIP: None
  # No node is ready before the nodes have found each other.
  publishNotReadyAddresses: true
  selector: { app: bookings }
  ports: [{ name: raft, port: 7000 }]
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: bookings
  # `roll-out` runs this in each pod before it replaces the next one.
  annotations: { little-raft/check: bookings wait 600 }
spec:
  serviceName: bookings
  replicas: 3
  # For the same reason.
  podManagementPolicy: Parallel
  # Replace the pods with `scripts/roll-out`. With `Parallel`, Kubernetes' own rolling update deletes
  # a pod even while another is down, and up to 1.33 it ignores `minReadySeconds`.
  updateStrategy: { type: OnDelete }
  # A restarted node compares its state with the others a moment after it is ready. `roll-out` waits
  # this long, and stops if the node has diverged. Meanwhile, the new release applies real writes.
  minReadySeconds: 30
  # Kubernetes keeps the volumes when you scale down or delete this, unless a
  # `persistentVolumeClaimRetentionPolicy` says otherwise. Do not add one: with `Delete`, scaling to
  # zero would delete all data.
  selector: { matchLabels: { app: bookings } }
  template:
    metadata:
      labels: { app: bookings }
      annotations: { prometheus.io/scrape: "true", prometheus.io/port: "9000" }
    spec:
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector: { matchLabels: { app: bookings } }
      containers:
        - name: bookings
          image: bookings
          command: [bookings, run]
          env:
            - { name: HTTP, value: "0.0.0.0:8000" }
            - { name: RAFT_CLUSTER, value: bookings }
            - { name: POD, valueFrom: { fieldRef: { fieldPath: metadata.name } } }
            - { name: RAFT_ADDRESS, value: "$(POD).bookings:7000" }
            - { name: RAFT_SEEDS, value: "bookings-0.bookings:7000,bookings-1.bookings:7000,bookings-2.bookings:7000" }
            - { name: RAFT_LISTEN, value: "0.0.0.0:7000" }
            - { name: RAFT_SECRET, valueFrom: { secretKeyRef: { name: bookings, key: raft } } }
            - { name: RAFT_METRICS, value: "0.0.0.0:9000" }
            - { name: RAFT_DATA, value: /data/node }
            - { name: RAFT_AUTO_JOIN, value: "true" }
          ports:
            - { name: raft, containerPort: 7000 }
            - { name: http, containerPort: 8000 }
            - { name: metrics, containerPort: 9000 }
          volumeMounts: [{ name: data, mountPath: /data }]
          # A node may need a while to open its log.
          startupProbe:
            exec: { command: [bookings, health, --live] }
            periodSeconds: 2
            timeoutSeconds: 5
            failureThreshold: 300
          readinessProbe:
            exec: { command: [bookings, health] }
            periodSeconds: 2
            timeoutSeconds: 5
          livenessProbe:
            exec: { command: [bookings, health, --live] }
            timeoutSeconds: 5
            # A node counts as stuck during a migration, so allow for your longest.
            failureThreshold: 30
  volumeClaimTemplates:
    - metadata: { name: data }
      spec:
        accessModes: [ReadWriteOnce]
        resources: { requests: { storage: 10Gi } }
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: { name: bookings }
spec:
  maxUnavailable: 1
  selector: { matchLabels: { app: bookings } }
