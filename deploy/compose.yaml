# Three nodes on one machine, to try Flotilla: docker compose up, then http://127.0.0.1:7070.
# Connections have no TLS and need no credentials. The ports are published on loopback only.
x-node: &node
  image: flotilla:0.3.0
  # A node sizes its caches and queues by this limit.
  mem_limit: 1g
  command: [serve, --insecure, --join, "http://n1:7070"]

services:
  n1:
    <<: *node
    command: [serve, --insecure]
    environment: {FLOTILLA_NAME: n1, FLOTILLA_ADVERTISE_HTTP: "n1:7070", FLOTILLA_ADVERTISE_PEER: "n1:7071"}
    ports: ["127.0.0.1:7070:7070"]
    volumes: ["n1:/var/lib/flotilla"]
  n2:
    <<: *node
    environment: {FLOTILLA_NAME: n2, FLOTILLA_ADVERTISE_HTTP: "n2:7070", FLOTILLA_ADVERTISE_PEER: "n2:7071"}
    ports: ["127.0.0.1:7072:7070"]
    volumes: ["n2:/var/lib/flotilla"]
  n3:
    <<: *node
    environment: {FLOTILLA_NAME: n3, FLOTILLA_ADVERTISE_HTTP: "n3:7070", FLOTILLA_ADVERTISE_PEER: "n3:7071"}
    ports: ["127.0.0.1:7074:7070"]
    volumes: ["n3:/var/lib/flotilla"]

volumes: {n1: {}, n2: {}, n3: {}}
