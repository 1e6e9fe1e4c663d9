# An application whose traffic goes through WireGuard: see docs/sidecars.md.
#   swarmlet secret create wg0.conf wg0.conf
#   swarmlet compose -p private -f examples/vpn.yml up --wait
services:
  vpn:
    image: lscr.io/linuxserver/wireguard:1.0.20250521
    restart: always
    cap_add: [NET_ADMIN]
    sysctls: {net.ipv4.conf.all.src_valid_mark: "1"}
    secrets:
      - {source: wg0.conf, target: /config/wg_confs/wg0.conf}
    # The application starts only when this check passes. Set PersistentKeepalive in wg0.conf.
    healthcheck:
      test: wg show wg0 latest-handshakes | grep -qv '[[:space:]]0$$'
      interval: 5s
      start_period: 30s
    deploy:
      x-swarmlet: {ready: {optional: false}}  # a broken tunnel is replaced
  app:
    image: busybox:1.37
    restart: always
    network_mode: service:vpn
    init: true
    command: [sh, -c, "while sleep 60; do wget -qO- http://example.com; done"]

secrets:
  wg0.conf: {external: true}
