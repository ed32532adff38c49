# Adds two nodes to a cluster started with compose.yaml. They join, and shards move to them.
services:
  node4:
    image: ${ANNULUS_IMAGE:-localhost/annulus}
    read_only: true
    restart: on-failure
    stop_grace_period: 30s
    environment: &settings
      ANNULUS_INSECURE: "true"
      ANNULUS_JOIN: node1:7401,node2:7401,node3:7401
      ANNULUS_NODE_ID: 4
      ANNULUS_ADVERTISE: node4:7400
      ANNULUS_PEER_ADVERTISE: node4:7401
    ports: ["127.0.0.1:7430:7400", "127.0.0.1:7432:7402"]
    volumes: [node4:/data]
  node5:
    image: ${ANNULUS_IMAGE:-localhost/annulus}
    read_only: true
    restart: on-failure
    stop_grace_period: 30s
    environment:
      <<: *settings
      ANNULUS_NODE_ID: 5
      ANNULUS_ADVERTISE: node5:7400
      ANNULUS_PEER_ADVERTISE: node5:7401
    ports: ["127.0.0.1:7440:7400", "127.0.0.1:7442:7402"]
    volumes: [node5:/data]

volumes: { node4: , node5: }
