# Runs three replicas with TLS. Before the first start, write their configuration next to this file:
#
#   kv init config --replicas 'kv-{}.kv.internal'
#   mv config/ca.key config/root.token config/apiserver.* ~/    # the replicas must not have these
#
# Once they are running, create the cluster:
#
#   docker compose exec -T kv-0 kv bootstrap --token-file /dev/stdin < ~/root.token
x-replica: &replica
  image: kv
  command: [kv, serve]
  restart: unless-stopped
  environment: { KV_CONFIG: /etc/kv/cluster.yaml, KV_CA: /etc/kv/ca.pem }
  healthcheck:
    test: [CMD, curl, --fail, --silent, "http://127.0.0.1:7201/readyz"]

services:
  kv-0:
    <<: *replica
    hostname: kv-0
    networks: { default: { aliases: [kv-0.kv.internal] } }
    volumes: ["kv-0:/var/lib/kv", "./config:/etc/kv:ro"]
  kv-1:
    <<: *replica
    hostname: kv-1
    networks: { default: { aliases: [kv-1.kv.internal] } }
    volumes: ["kv-1:/var/lib/kv", "./config:/etc/kv:ro"]
  kv-2:
    <<: *replica
    hostname: kv-2
    networks: { default: { aliases: [kv-2.kv.internal] } }
    volumes: ["kv-2:/var/lib/kv", "./config:/etc/kv:ro"]

volumes: { kv-0: {}, kv-1: {}, kv-2: {} }
