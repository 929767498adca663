# Runs each step of `./dev test all` as a job of its own, and the README's commands on a bare system. A check
# that is skipped fails its job, unless it is listed below. Releases call this workflow.
name: Nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:
  workflow_call:

permissions:
  contents: read

jobs:
  list:
    runs-on: ubuntu-24.04
    outputs:
      steps: ${{ steps.list.outputs.steps }}
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - id: list
        run: echo "steps=$(./dev test --list | jq -cnR '[inputs]')" >>"$GITHUB_OUTPUT"

  test:
    needs: list
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    strategy:
      fail-fast: false
      matrix:
        step: ${{ fromJSON(needs.list.outputs.steps) }}
    steps:
      - uses: actions/checkout@v4
        with:
          path: metaflow
          persist-credentials: false
      - name: Check out Prometheus' PromQL test suite
        uses: actions/checkout@v4
        with:
          repository: prometheus/prometheus
          # After 3.14.0, which has eight cases fewer than the test requires.
          ref: d15adb9ad7e5d9fbde3a9a8f30200593a5a14d86
          path: prometheus
          sparse-checkout: promql/promqltest/testdata
          persist-credentials: false
      - name: Check out Loki's LogQL test suite
        uses: actions/checkout@v4
        with:
          repository: grafana/loki
          ref: 65e30f8488e8a5ea2013c6881675f8103a8f6bc7
          path: loki
          sparse-checkout: pkg/logql/internal/logqltest/testdata
          persist-credentials: false
      - name: Check out Tempo's example queries
        uses: actions/checkout@v4
        with:
          repository: grafana/tempo
          ref: ad33aa8fafc41a4ea58519f7b7a88b1aa1383224
          path: tempo
          sparse-checkout: pkg/traceql
          persist-credentials: false
      - name: Free disk space
        run: sudo rm -rf /usr/local/lib/android /usr/share/dotnet
      - id: cache
        uses: actions/cache/restore@v4
        with:
          path: home
          key: nightly-${{ hashFiles('metaflow/Cargo.*', 'metaflow/rust-toolchain.toml', 'metaflow/tools/setup/*') }}
      # Several steps need Debian's packages and glibc. The agent needs the host's PIDs and cgroups.
      # Two skips are expected: the third-party captures cannot be redistributed, and Keeper is not here.
      - name: ./dev test ${{ matrix.step }}
        env:
          STEP: ${{ matrix.step }}
        run: |
          mkdir -p home
          sudo chown -R root: home metaflow
          docker run --rm --privileged --pid=host --cgroupns=host --volume /tmp --volume /var/tmp \
            --volume /sys/kernel/tracing:/sys/kernel/tracing --volume /lib/modules:/lib/modules:ro \
            --volume "$PWD/home:/root" --volume "$PWD:/src" --workdir /src/metaflow \
            --env METAFLOW_TEST_LOKI=/src/loki \
            --env METAFLOW_TEST_TEMPO=/src/tempo \
            --env CARGO_INCREMENTAL=0 --env METAFLOW_TEST_PROMETHEUS=/src/prometheus debian:12 \
            ./dev test "$STEP" --strict --allow-skip corpus --allow-skip replicated-clickhouse
      - name: Return the files to the runner
        if: always()
        run: sudo chown -R "$USER:" home metaflow
      # This step builds what the others need. One entry for all of them fits the cache's quota.
      - if: matrix.step == 'long-tests' && steps.cache.outputs.cache-hit != 'true'
        uses: actions/cache/save@v4
        with:
          path: home
          key: ${{ steps.cache.outputs.cache-primary-key }}

  # The only test against real replicas, which the embedded engine cannot be.
  replicated-clickhouse:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - name: Free disk space
        run: sudo rm -rf /usr/local/lib/android /usr/share/dotnet
      - name: Start the replicas and Keepers of the Compose file
        run: |
          password=$(openssl rand -hex 32)
          printf '%s\n' "CLUSTER_SECRET=unused" "STORE_PASSWORD=$password" >deploy/compose/.env
          docker compose --project-directory deploy/compose up --detach --wait clickhouse1 clickhouse2
          mkdir "$RUNNER_TEMP/stores"
          tee "$RUNNER_TEMP"/stores/{1,2}.toml >/dev/null <<END
          insecure = true
          [store]
          mode = "server"
          urls = ["http://clickhouse1:8123", "http://clickhouse2:8123"]
          internal_replication = true
          user = "metaflow"
          password = "$password"
          END
      - name: Run two nodes against them
        run: |
          docker run --rm --network metaflow_default --volume "$PWD:/src" --workdir /src \
            --volume "$RUNNER_TEMP/stores:/stores:ro" --env METAFLOW_TEST_CLICKHOUSE=/stores debian:12 \
            bash -ec 'environment=$(./dev env) && eval "$environment"
              cargo nextest run --locked --workspace --test node replicated_clickhouse'
      - if: failure()
        run: docker compose --project-directory deploy/compose logs --tail 100

  bare:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - name: Free disk space
        run: sudo rm -rf /usr/local/lib/android /usr/share/dotnet
      - run: ./dev bare
