# Three nodes on one machine, to try Flotilla: docker compose up, then http://127.0.0.1:7070.
# Connections have no TLS and need no credentials. The ports are published on loopback only,
# where every user of this machine has all rights.
#
#                    Redis                     Sentinel, with the master name "mymaster"
# other services     redis://n1:6380           n1:26379, n2:26380, n3:26381
# this machine       redis://127.0.0.1:6380    127.0.0.1:26379 to 26381
#
# Sentinel answers with the names n1 to n3. For Sentinel clients on this machine, start with
# ADVERTISED_HOST=127.0.0.1 instead.
x-node: &node
  image: flotilla:0.7.0
  # A node sizes its caches and queues by this limit.
  mem_limit: 1g
  # A node with an empty volume replaces the dead node of its name.
  command: [serve, --replace]

x-settings: &settings
  FLOTILLA_JOIN: http://n1:7070,http://n2:7070,http://n3:7070
  FLOTILLA_FIRST_NODE: n1
  # Change these two together: the secret gives full access, so a secure cluster needs a random one.
  FLOTILLA_INSECURE: "true"
  FLOTILLA_CLUSTER_SECRET: public-example-for-an-insecure-cluster
  # The default, except with volumes from 0.7 or earlier.
  FLOTILLA_RESP_CLUSTER: "false"

services:
  n1:
    <<: *node
    environment:
      <<: *settings
      FLOTILLA_NAME: n1
      FLOTILLA_ADVERTISE_HTTP: n1:7070
      FLOTILLA_ADVERTISE_PEER: n1:7071
      FLOTILLA_RESP_ADDR: 0.0.0.0:6380
      FLOTILLA_ADVERTISE_RESP: ${ADVERTISED_HOST:-n1}:6380
      FLOTILLA_SENTINEL_ADDR: 0.0.0.0:26379
      FLOTILLA_ADVERTISE_SENTINEL: ${ADVERTISED_HOST:-n1}:26379
    ports: ["127.0.0.1:7070:7070", "127.0.0.1:6380:6380", "127.0.0.1:26379:26379"]
    volumes: ["n1:/var/lib/flotilla"]
  n2:
    <<: *node
    environment:
      <<: *settings
      FLOTILLA_NAME: n2
      FLOTILLA_ADVERTISE_HTTP: n2:7070
      FLOTILLA_ADVERTISE_PEER: n2:7071
      FLOTILLA_RESP_ADDR: 0.0.0.0:6381
      FLOTILLA_ADVERTISE_RESP: ${ADVERTISED_HOST:-n2}:6381
      FLOTILLA_SENTINEL_ADDR: 0.0.0.0:26380
      FLOTILLA_ADVERTISE_SENTINEL: ${ADVERTISED_HOST:-n2}:26380
    ports: ["127.0.0.1:7072:7070", "127.0.0.1:6381:6381", "127.0.0.1:26380:26380"]
    volumes: ["n2:/var/lib/flotilla"]
  n3:
    <<: *node
    environment:
      <<: *settings
      FLOTILLA_NAME: n3
      FLOTILLA_ADVERTISE_HTTP: n3:7070
      FLOTILLA_ADVERTISE_PEER: n3:7071
      FLOTILLA_RESP_ADDR: 0.0.0.0:6382
      FLOTILLA_ADVERTISE_RESP: ${ADVERTISED_HOST:-n3}:6382
      FLOTILLA_SENTINEL_ADDR: 0.0.0.0:26381
      FLOTILLA_ADVERTISE_SENTINEL: ${ADVERTISED_HOST:-n3}:26381
    ports: ["127.0.0.1:7074:7070", "127.0.0.1:6382:6382", "127.0.0.1:26381:26381"]
    volumes: ["n3:/var/lib/flotilla"]

volumes: {n1: {}, n2: {}, n3: {}}
