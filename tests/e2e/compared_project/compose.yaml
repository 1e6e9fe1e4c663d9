x-all: &all {image: "${IMAGE}", stop_grace_period: 0s}
x-look: &look ./look:/look:ro

services:
  db:  # keeps the journal of starts, and is ready only a moment after its own
    <<: *all
    container_name: shop-db
    restart: always
    command: [sh, -c, "sleep 1; echo db >>/rows/journal; exec httpd -f -h /www"]
    healthcheck: {test: "wget -qO /dev/null db/cgi-bin/name", interval: 1s, retries: 30}
    networks: {back: {aliases: [database]}}
    volumes: [*look, "./cgi-bin:/www/cgi-bin:ro", "rows:/rows", "./data:/data"]

  migrate:
    <<: *all
    command: wget -qO- db/cgi-bin/note?migrate
    depends_on: {db: {condition: service_healthy}}
    networks: [back]

  web:
    <<: *all
    hostname: front-door
    restart: unless-stopped
    entrypoint: [sh, -c]
    command: ["wget -qO- sql/cgi-bin/note?web && exec httpd -f -h /www", "two words", "$$0"]
    depends_on: {migrate: {condition: service_completed_successfully}}
    links: ["db:sql"]
    networks: [default, back]
    env_file: [web.env, {path: absent.env, required: false}]
    environment:
      OVERRIDDEN: by the file
      COLOUR: ${COLOUR:-none}
      DEFAULT: ${UNSET:-a default}
      DOLLAR: $$HOME
      BRACES: "{{.Name}}"
      NUMBER: 010
      FROM_SHELL:
      UNSET:
    extra_hosts: ["elsewhere:127.0.0.9"]
    secrets: [key]
    configs: [{source: inline, target: /etc/inline}]
    volumes:
      - *look
      - ./cgi-bin:/www/cgi-bin:ro
      - ./site:/site:ro
      - ./conf:/conf
      - uploads:/uploads
      - /cache

  worker:
    <<: *all
    command: sleep 999
    user: "1000:50"
    group_add: ["60"]
    working_dir: /site
    read_only: true
    init: true
    cap_drop: [ALL]
    ulimits: {nofile: 512}
    tmpfs: ["/tmp:mode=1777"]
    environment: [COLOUR]
    volumes: [*look, "./site/page:/site/page:ro", "uploads:/uploads:ro"]

  tools:
    <<: *all
    profiles: [tools]
    command: wget -qO- db/cgi-bin/note?tools
    networks: [back]

networks: {back: {driver: bridge}}
volumes: {rows: {}, uploads: {}}
secrets: {key: {file: ./key}}
configs: {inline: {content: "colour ${COLOUR}"}}
