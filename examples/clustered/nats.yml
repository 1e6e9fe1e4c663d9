# Three members of NATS with JetStream as one service each (docs/budgets.md):
#   swarmlet compose -p data -f examples/clustered/nats.yml up --wait --build
# Clients in the stack's network use nats://nats:4222, without a password. Give streams 3 replicas.
x-member: &member
  image: members:1
  restart: always
  build: .
  entrypoint: [nats-server, --jetstream, --store_dir=/data, --http_port=8222, --no_advertise,
    --cluster_name=nats, "--cluster=nats://0.0.0.0:6222",
    "--routes=nats://n1:6222,nats://n2:6222,nats://n3:6222"]
  stop_signal: SIGINT
  networks: {default: {aliases: [nats]}}
  deploy:
    x-swarmlet:
      budget: nats  # the three services count together
      min-available: majority
      ready: {http: 8222/healthz, interval: 2s, optional: false}
      volumes: {policy: stay}
      placement: {anti-affinity: [n1, n2, n3]}

services:
  n1: {<<: *member, hostname: n1, command: --name=n1, volumes: ["n1:/data"]}
  n2: {<<: *member, hostname: n2, command: --name=n2, volumes: ["n2:/data"]}
  n3: {<<: *member, hostname: n3, command: --name=n3, volumes: ["n3:/data"]}

volumes: {n1: {}, n2: {}, n3: {}}
