# Three nodes on one machine, to try kv out. They only listen on loopback, and so need no secret.
# `kv init` writes a file for real machines.
cluster: example
nodes:
  - { name: node1, id: 1, raft: "127.0.0.1:7101", http: "127.0.0.1:2379" }
  - { name: node2, id: 2, raft: "127.0.0.1:7102", http: "127.0.0.1:2380" }
  - { name: node3, id: 3, raft: "127.0.0.1:7103", http: "127.0.0.1:2381" }
