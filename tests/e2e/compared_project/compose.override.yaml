services:
  worker:
    environment: [FROM_OVERRIDE=yes]
