# Deploys your repository's Compose file on each push to main.
# Copy it to .github/workflows/deploy.yml, and replace "shop" with the name of your stack.
# It needs the variable SWARMLET_SOURCE and the secret SWARMLET_CREDENTIAL: see docs/pipelines.md.
name: Deploy

on:
  push:
    branches: [main]

permissions:
  contents: read

# A push waits until the deployment of the push before it has ended.
concurrency: deploy

jobs:
  deploy:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - name: Install swarmlet
        env:
          SOURCE: ${{ vars.SWARMLET_SOURCE }}
        run: pipx install "${SOURCE:?set the variable SWARMLET_SOURCE to a Git URL or a wheel}"
      - name: Build, deploy, and wait until the services are healthy
        env:
          SWARMLET_CREDENTIAL: ${{ secrets.SWARMLET_CREDENTIAL }}
        run: swarmlet compose -p shop up --build --wait
