# A database that survives its machine (docs/postgres.md). Keep a copy of backup.env elsewhere:
#   echo "RESTIC_PASSWORD=$(openssl rand -hex 16)" > backup.env
#   swarmlet secret create backup backup.env
#   openssl rand -hex 16 | swarmlet secret create db-password -
#   swarmlet compose -p app -f examples/database.yml up --wait
services:
  db:
    image: ${POSTGRES_IMAGE:-postgres:15}
    restart: always
    environment: {POSTGRES_PASSWORD_FILE: /run/secrets/db-password}
    secrets: [db-password]
    volumes: ["data:/var/lib/postgresql/data"]
    stop_signal: SIGINT  # does not wait for clients to disconnect
    healthcheck: {test: pg_isready -h 127.0.0.1, interval: 2s, start_period: 5m}
    deploy:
      x-swarmlet:
        volumes: {database: postgres, copies: 2}
        backup:
          to: ${BACKUPS:-/mnt/backups/app}
          secret: backup
          schedule: "0 3 * * *"
          keep: 7d,4w,12m
          verify: true

volumes:
  data:

secrets:
  db-password: {external: true}
