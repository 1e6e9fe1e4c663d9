# A records that follow the healthy nodes, by signed updates (RFC 2136): see docs/way-in.md.
#   swarmlet secret create dns-key key.txt        # one line: hmac-sha256:NAME:SECRET
#   DNS_SERVER=ns1.example.com ZONE=example.com RECORD=shop.example.com \
#     ADDRESSES="192.0.2.1 192.0.2.2 192.0.2.3" swarmlet compose -p dns -f examples/way-in/dns-records.yml up --wait
services:
  records:
    image: cznic/knot:3.5
    restart: always
    init: true
    networks: [host]
    secrets: [dns-key]
    environment:
      DNS_SERVER: ${DNS_SERVER:?the primary name server}
      ZONE: ${ZONE:?the zone, such as example.com}
      RECORD: ${RECORD:?the full name of the site}
      ADDRESSES: ${ADDRESSES:?the public IPv4 addresses of the nodes, with spaces between them}
      TTL: ${TTL:-20}
    entrypoint: [bash, -c]
    command:
      - |
        # The image has neither curl nor wget.
        is_healthy() {
          timeout 2 bash -c '
            exec 3<>/dev/tcp/$$0/80 || exit
            printf "GET /.well-known/swarmlet/health HTTP/1.0\r\n\r\n" >&3
            read -r _ status _ <&3
            [ "$$status" = 200 ]' "$$1" 2>/dev/null
        }

        healthy_addresses() {
          for address in $$ADDRESSES; do
            # One lost answer does not remove a node.
            if is_healthy $$address || is_healthy $$address; then echo $$address; fi &
          done | sort
        }

        # One message replaces all records, so that the name is never without an address.
        publish() {
          {
            echo "server $$DNS_SERVER"
            echo "zone $$ZONE"
            echo "del $$RECORD A"
            for address; do echo "add $$RECORD $$TTL A $$address"; done
            echo send
          } | knsupdate -v -t 5 -k /run/secrets/dns-key
        }

        fail() {
          echo "$$1" | tee /tmp/state
          published=
          sleep 3
        }

        while sleep 1; do
          healthy=$$(healthy_addresses)
          if [ -z "$$healthy" ]; then
            # Resolvers would remember an empty answer long after the nodes are back.
            fail "no address is healthy, so the records stay"
          elif [ "$$healthy" = "$$published" ] && [ $$SECONDS -lt 60 ]; then
            # An update each minute corrects what others wrote, and shows a revoked key.
            continue
          elif publish $$healthy; then
            [ "$$healthy" = "$$published" ] || echo "$$RECORD points to" $$healthy
            echo ok >/tmp/state
            published=$$healthy
            SECONDS=0
          else
            fail "the name server did not take the update"
          fi
        done
    deploy:
      # Each node watches all, so the records also change while there is no manager.
      mode: global
      x-swarmlet:
        ready:
          command: "cat /tmp/state && grep -qx ok /tmp/state"
          optional: false

networks:
  host: {external: true}

secrets:
  dns-key: {external: true}
