# Once the replicas run, create the cluster:
#
#   docker compose exec queue-0 queue bootstrap
x-replica: &replica
  image: queue
  command: [queue]
  restart: unless-stopped
  environment:
    RAFT_CLUSTER: queue
    RAFT_NODES: queue-{}:7000
    RAFT_LISTEN: 0.0.0.0:7000
    RAFT_DATA: /data/node
    RAFT_AUTO_JOIN: "true"
  healthcheck:
    test: [CMD, queue, health, --nodes, "127.0.0.1:7000"]

services:
  queue-0: { <<: *replica, hostname: queue-0, volumes: ["queue-0:/data"] }
  queue-1: { <<: *replica, hostname: queue-1, volumes: ["queue-1:/data"] }
  queue-2: { <<: *replica, hostname: queue-2, volumes: ["queue-2:/data"] }

volumes: { queue-0: {}, queue-1: {}, queue-2: {} }
