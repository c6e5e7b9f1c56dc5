# Three serfling nodes on one host. See docs/containers.md.
name: serfling

x-node: &node
  image: serfling
  # node1 builds the image for all nodes.
  pull_policy: never
  # Without ports, the nodes are reachable only from the network of this project. RPC stays on each container's
  # loopback.
  command: [-retry-join=node1, -retry-join=node2, -retry-join=node3]
  configs:
    - source: secrets
      target: /etc/serfling/secrets.json
      mode: 0440
  # The agent reads the secret through the group of its owner, root. Setting `uid` instead fails on Docker Engine if the
  # image's user has the form UID:GID (moby/moby#49213).
  group_add: ["0"]
  # The agent derives the limits of its queues from this limit.
  mem_limit: 64m
  cap_drop: [ALL]
  security_opt: ["no-new-privileges"]
  # Time for the graceful leave. Without this option, Podman 4.3 kills the agent immediately.
  stop_grace_period: 25s
  restart: unless-stopped

services:
  node1:
    <<: *node
    build: ../..
    hostname: node1
    volumes: ["node1:/var/lib/serfling"]
  node2:
    <<: *node
    hostname: node2
    volumes: ["node2:/var/lib/serfling"]
  node3:
    <<: *node
    hostname: node3
    volumes: ["node3:/var/lib/serfling"]

configs:
  # A secret from a file would keep its owner on the host, so the agent's user could not read it.
  secrets:
    content: '{"encrypt_key": "${SERFLING_KEY:?generate a key as described in docs/containers.md}"}'

volumes:
  node1:
  node2:
  node3:
