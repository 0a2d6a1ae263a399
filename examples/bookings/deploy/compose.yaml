# The replicas only let in those who know their secret. Make one, and keep it out of git:
#
#   (umask 077; echo "RAFT_SECRET=$(openssl rand -hex 32)" >> .env)
#
# Once the replicas run, create the cluster:
#
#   docker compose exec bookings-0 bookings bootstrap
x-replica: &replica
  image: bookings
  command: [bookings, run]
  restart: unless-stopped
  environment: &environment
    HTTP: 0.0.0.0:8000
    RAFT_CLUSTER: bookings
    RAFT_SEEDS: bookings-0:7000,bookings-1:7000,bookings-2:7000
    RAFT_LISTEN: 0.0.0.0:7000
    RAFT_SECRET: "${RAFT_SECRET:?make one, as the top of this file says}"
    RAFT_DATA: /data/node
    RAFT_AUTO_JOIN: "true"
  healthcheck:
    test: [CMD, bookings, health]

services:
  bookings-0:
    <<: *replica
    hostname: bookings-0
    environment: { <<: *environment, RAFT_ADDRESS: "bookings-0:7000" }
    volumes: ["bookings-0:/data"]
  bookings-1:
    <<: *replica
    hostname: bookings-1
    environment: { <<: *environment, RAFT_ADDRESS: "bookings-1:7000" }
    volumes: ["bookings-1:/data"]
  bookings-2:
    <<: *replica
    hostname: bookings-2
    environment: { <<: *environment, RAFT_ADDRESS: "bookings-2:7000" }
    volumes: ["bookings-2:/data"]

volumes: { bookings-0: {}, bookings-1: {}, bookings-2: {} }
