# A floating IPv4 address of Hetzner Cloud that follows one task: see docs/way-in.md.
#   swarmlet secret create hcloud-token token.txt
#   ADDRESS=192.0.2.100 swarmlet compose -p address -f examples/way-in/floating-address.yml up --wait
services:
  # Lets every machine accept the address. It has the holder's image, so no move waits for a pull.
  accept:
    image: &image hetznercloud/cli:v1.67.0
    restart: always
    init: true
    networks: [host]
    cap_add: [NET_ADMIN]
    environment:
      ADDRESS: ${ADDRESS:?the floating IPv4 address}
    entrypoint: [sh, -ec]
    command:
      - |
        # The address stays when the task stops, because a drained node may still get visitors.
        while true; do
          ip addr show dev lo | grep -qF " $$ADDRESS/32 " || ip -4 addr add "$$ADDRESS/32" dev lo
          sleep 5
        done
    deploy: {mode: global}

  # Has Hetzner send the address to the machine of this task.
  holder:
    image: *image
    restart: always
    init: true
    networks: [host]
    secrets: [hcloud-token]
    environment:
      FLOATING_IP: ${FLOATING_IP:-way-in}   # its name or ID at Hetzner
      SERVER: "{{.Node.Hostname}}"
    entrypoint: [sh, -c]
    command:
      - |
        export HCLOUD_TOKEN=$$(cat /run/secrets/hcloud-token)
        provider() { timeout 30 hcloud "$$@"; }

        hold() {
          server=$$(provider server describe "$$SERVER" -o 'format={{.ID}}') || return
          found=$$(provider floating-ip describe "$$FLOATING_IP" \
            -o 'format={{.IP}} {{with .Server}}{{.ID}}{{end}}') || return
          address=$${found% *}
          holder=$${found#* }
          if ! ip addr show dev lo | grep -qF " $$address/32 "; then
            echo "$$SERVER does not accept $$address yet; if this lasts, check ADDRESS"
            return 1
          fi
          [ "$$holder" = "$$server" ] || provider floating-ip assign "$$FLOATING_IP" "$$server"
        }

        # The loop takes the address back if another task had it while this node was cut off.
        while true; do
          case $$(timeout 10 wget -SqO /dev/null http://127.0.0.1/.well-known/swarmlet/health 2>&1) in
            *" 200 "*) ;;
            # A node that leaves must not take the address from its successor.
            *" 503 "*) sleep 1; continue ;;
            *) echo "$$SERVER serves no routes: see swarmlet route ls"; exit 1 ;;
          esac
          if hold; then
            touch /tmp/held
            sleep 15
          else
            rm -f /tmp/held
            sleep 5
          fi
        done
    deploy:
      # A drain then waits until another node has the address.
      update_config: {order: start-first}
      x-swarmlet:
        ready:
          command: "test -e /tmp/held || { echo the address is not confirmed: see the log; false; }"
          optional: false
      # With --http-nodes, repeat its constraint. With fewer than three managers, keep to workers:
      # placement: {constraints: [node.role==worker]}

networks:
  host: {external: true}

secrets:
  hcloud-token: {external: true}
