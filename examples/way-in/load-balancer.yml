# A job that points a load balancer of Hetzner Cloud to the healthy nodes: see docs/way-in.md.
#   swarmlet secret create hcloud-token token.txt
#   BALANCER=way-in swarmlet compose -p balancer -f examples/way-in/load-balancer.yml up --wait
services:
  configure:
    image: hetznercloud/cli:v1.67.0
    init: true
    secrets: [hcloud-token]
    environment:
      BALANCER: ${BALANCER:-way-in}         # its name or ID at Hetzner
      SERVERS: ${SERVERS:-way-in=true}      # the label that the servers have at Hetzner
      PROXY_PROTOCOL: ${PROXY_PROTOCOL:-false}
    entrypoint: [sh, -ec]
    command:
      - |
        export HCLOUD_TOKEN=$$(cat /run/secrets/hcloud-token)
        balancer() { timeout 60 hcloud load-balancer "$$@" "$$BALANCER"; }

        ports=$$(balancer describe -o 'format={{range .Services}}{{println .ListenPort}}{{end}}')
        for port in 80 443; do
          # Plain TCP, because the nodes have the certificates.
          service="--protocol tcp --listen-port $$port --destination-port $$port"
          echo "$$ports" | grep -qx $$port || balancer add-service $$service
          balancer update-service $$service --proxy-protocol="$$PROXY_PROTOCOL" \
            --health-check-protocol http --health-check-port 80 \
            --health-check-http-path /.well-known/swarmlet/health \
            --health-check-http-status-codes 200 \
            --health-check-interval 3s --health-check-timeout 2s --health-check-retries 2
        done

        labels=$$(balancer describe \
          -o 'format={{range .Targets}}{{with .LabelSelector}}{{println .Selector}}{{end}}{{end}}')
        echo "$$labels" | grep -qxF "$$SERVERS" || balancer add-target --label-selector "$$SERVERS"
    deploy:
      mode: replicated-job
      restart_policy: {condition: none}

secrets:
  hcloud-token: {external: true}
