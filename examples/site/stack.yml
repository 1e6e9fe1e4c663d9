# A service from a Dockerfile, without a registry (docs/images.md):
#
#   swarmlet compose -p site -f examples/site/stack.yml up --wait --build
#
# On a playground, set BASE=busybox:lab.
services:
  web:
    image: site:1
    restart: always
    build:
      context: .
      args: [BASE]
    ports: ["8000:80"]
    stop_grace_period: 1s
    deploy:
      replicas: 3
