# A service from a Dockerfile, without a registry (docs/images.md):
#
#   swarmlet stack deploy --build -c examples/site/stack.yml site
#
# On a playground, set BASE=busybox:lab.
services:
  web:
    image: site:1
    build:
      context: .
      args: [BASE]
    ports: ["8000:80"]
    stop_grace_period: 1s
    deploy:
      replicas: 3
