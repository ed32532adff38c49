# Three nodes on one machine. See README.md.
name: annulus

x-node: &node
  image: ${ANNULUS_IMAGE:-localhost/annulus}
  read_only: true
  restart: on-failure
  # Gives a node time to transfer leadership before it exits.
  stop_grace_period: 30s

x-settings: &settings
  # The nodes are reachable only from the Compose network and through the loopback ports below.
  ANNULUS_INSECURE: "true"
  ANNULUS_JOIN: node1:7401,node2:7401,node3:7401

services:
  node1:
    <<: *node
    environment: { <<: *settings, ANNULUS_NODE_ID: 1, ANNULUS_ADVERTISE: "node1:7400", ANNULUS_PEER_ADVERTISE: "node1:7401" }
    ports: ["127.0.0.1:7400:7400", "127.0.0.1:7402:7402"]
    volumes: [node1:/data]
  node2:
    <<: *node
    environment: { <<: *settings, ANNULUS_NODE_ID: 2, ANNULUS_ADVERTISE: "node2:7400", ANNULUS_PEER_ADVERTISE: "node2:7401" }
    ports: ["127.0.0.1:7410:7400", "127.0.0.1:7412:7402"]
    volumes: [node2:/data]
  node3:
    <<: *node
    environment: { <<: *settings, ANNULUS_NODE_ID: 3, ANNULUS_ADVERTISE: "node3:7400", ANNULUS_PEER_ADVERTISE: "node3:7401" }
    ports: ["127.0.0.1:7420:7400", "127.0.0.1:7422:7402"]
    volumes: [node3:/data]

  # Creates the cluster on the first start. Later starts find the existing cluster and exit.
  init:
    image: ${ANNULUS_IMAGE:-localhost/annulus}
    command: [init, --endpoints, "node1:7400,node2:7400,node3:7400"]
    restart: on-failure

volumes: { node1: , node2: , node3: }
