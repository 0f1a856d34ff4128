# Three catalogue members, three nodes, the console and Prometheus on one host:
#   docker compose -f deploy/compose.yaml up --detach
# docs/deployment.md says how to use them.
name: mneme

x-mneme: &mneme
  image: mneme:0.8.0
  # The service `certificates` builds it.
  pull_policy: never
  restart: unless-stopped
  depends_on:
    certificates: {condition: service_completed_successfully}

x-catalogue: &catalogue "meta1:7400,meta2:7400,meta3:7400"

x-member: &member
  <<: *mneme
  environment:
    MNEME_BOOTSTRAP: "true"
    MNEME_JOIN: *catalogue
    MNEME_LISTEN: 0.0.0.0:7400
    MNEME_HTTP: 0.0.0.0:7480
    MNEME_DATA: /var/lib/mneme/meta
    MNEME_CERT: /etc/mneme/identity
  healthcheck:
    test: [CMD, curl, --fail, --silent, "http://localhost:7480/readyz"]
    interval: 5s
    start_period: 1m

x-node: &node
  <<: *mneme
  environment:
    MNEME_CATALOGUE: *catalogue
    MNEME_LISTEN: 0.0.0.0:7401
    MNEME_HTTP: 0.0.0.0:7481
    MNEME_DATA: /var/lib/mneme/server
    MNEME_CERT: /etc/mneme/identity
    MNEME_MEMORY: dram:${NODE_MEMORY:-1GiB}
    MNEME_SOCKET_DIR: /run/mneme
    MNEME_NO_RDMA: "true"
  healthcheck:
    test: [CMD, curl, --fail, --silent, "http://localhost:7481/readyz/copies"]
    interval: 5s
    start_period: 1m

x-client: &client
  <<: *mneme
  environment:
    MNEME_CONFIG: /etc/mneme/client/client.toml
  volumes: ["admin:/etc/mneme/client:ro", "sockets:/run/mneme"]

services:
  # Makes the authority once, and issues all certificates anew at each start.
  certificates:
    image: mneme:0.8.0
    pull_policy: never
    build: {context: .., dockerfile: deploy/Containerfile}
    user: root
    entrypoint: [/bin/sh, -euc]
    command:
      - |
        cd /etc/mneme
        [ -e authority/ca.key ] || mneme cert init authority
        for name in meta1 meta2 meta3 node1 node2 node3; do
          mneme cert issue $$name --authority authority --out $$name
        done
        mneme cert issue admin --authority authority --out admin/identity
        printf 'catalogue = ["meta1:7400", "meta2:7400", "meta3:7400"]\nidentity = "identity"\n' >admin/client.toml
        [ -e admin/console.crt ] || openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 825 \
          -subj /CN=localhost -addext subjectAltName=DNS:localhost -keyout admin/console.key -out admin/console.crt
        chown -R 7400:7400 meta? node? admin /run/mneme
    volumes:
      - authority:/etc/mneme/authority
      - admin:/etc/mneme/admin
      - meta1-identity:/etc/mneme/meta1
      - meta2-identity:/etc/mneme/meta2
      - meta3-identity:/etc/mneme/meta3
      - node1-identity:/etc/mneme/node1
      - node2-identity:/etc/mneme/node2
      - node3-identity:/etc/mneme/node3
      - sockets:/run/mneme

  meta1:
    <<: *member
    command: [meta, --id=1, --advertise=meta1:7400]
    volumes: ["meta1:/var/lib/mneme", "meta1-identity:/etc/mneme/identity:ro"]
  meta2:
    <<: *member
    command: [meta, --id=2, --advertise=meta2:7400]
    volumes: ["meta2:/var/lib/mneme", "meta2-identity:/etc/mneme/identity:ro"]
  meta3:
    <<: *member
    command: [meta, --id=3, --advertise=meta3:7400]
    volumes: ["meta3:/var/lib/mneme", "meta3-identity:/etc/mneme/identity:ro"]

  node1:
    <<: *node
    command: [server, --advertise=node1:7401, --domain=node1]
    volumes: ["node1:/var/lib/mneme", "node1-identity:/etc/mneme/identity:ro", "sockets:/run/mneme"]
  node2:
    <<: *node
    command: [server, --advertise=node2:7401, --domain=node2]
    volumes: ["node2:/var/lib/mneme", "node2-identity:/etc/mneme/identity:ro", "sockets:/run/mneme"]
  node3:
    <<: *node
    command: [server, --advertise=node3:7401, --domain=node3]
    volumes: ["node3:/var/lib/mneme", "node3-identity:/etc/mneme/identity:ro", "sockets:/run/mneme"]

  console:
    <<: *client
    command:
      - console
      - --listen=0.0.0.0:7490
      - --tls-cert=/etc/mneme/client/console.crt
      - --tls-key=/etc/mneme/client/console.key
    ports: ["127.0.0.1:7490:7490"]

  # The command line, as the admin: docker compose run --rm mneme status
  mneme:
    <<: *client
    profiles: [tools]
    restart: "no"
    depends_on: {}

  prometheus:
    image: prom/prometheus:v3.5.0
    restart: unless-stopped
    entrypoint: [prometheus]
    command: [--config.file=/etc/prometheus/prometheus.yml, --storage.tsdb.path=/prometheus]
    volumes: ["./monitoring:/etc/prometheus:ro", "prometheus:/prometheus"]
    ports: ["127.0.0.1:9090:9090"]

volumes:
  authority:
  admin:
  sockets:
  prometheus:
  meta1:
  meta2:
  meta3:
  node1:
  node2:
  node3:
  meta1-identity:
  meta2-identity:
  meta3-identity:
  node1-identity:
  node2-identity:
  node3-identity:
