# Adds a Redis gateway to a cluster started with compose.yaml.
# It is not a profile, because podman-compose 1.0.3 ignores profiles and would always start it.
services:
  redis:
    image: ${ANNULUS_IMAGE:-localhost/annulus}
    read_only: true
    restart: on-failure
    # The gateway is reachable only from the Compose network and through the loopback port below.
    command: [redis, --insecure, --listen, "0.0.0.0:6379", --http-listen, "0.0.0.0:7402"]
    environment: { ANNULUS_ENDPOINTS: "node1:7400,node2:7400,node3:7400" }
    ports: ["127.0.0.1:${REDIS_PORT:-6379}:6379"]
