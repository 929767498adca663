# Builds a tag's artifacts with ./dev package. If all nightly tests pass on that tag, pushes the images and
# the chart, and drafts a release.
name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  test:
    uses: ./.github/workflows/nightly.yml

  package:
    runs-on: ubuntu-24.04
    # Code that is compiled with a newer distribution's C headers does not link against the old glibc.
    container: debian:12
    timeout-minutes: 120
    steps:
      - name: Install Git
        run: apt-get update && apt-get install -y --no-install-recommends ca-certificates git
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - name: Check that the tag is the version in Cargo.toml
        run: grep -qxF "version = \"${GITHUB_REF_NAME#v}\"" Cargo.toml
      - run: ./dev package --output dist
      - uses: actions/upload-artifact@v4
        with:
          name: dist
          path: dist
          compression-level: 0

  # A separate job, so that no dependency's build script runs with write access.
  publish:
    needs: [test, package]
    runs-on: ubuntu-24.04
    permissions:
      contents: write
      packages: write
    env:
      GH_TOKEN: ${{ github.token }}
      GH_REPO: ${{ github.repository }}
    steps:
      - uses: actions/download-artifact@v4
        with:
          name: dist
      - name: Push the images and the chart, if the variable REGISTRY is set
        if: vars.REGISTRY != ''
        env:
          REGISTRY: ${{ vars.REGISTRY }}
          PASSWORD: ${{ secrets.REGISTRY_PASSWORD || github.token }}
          ACCOUNT: ${{ vars.REGISTRY_USER || github.actor }}
        run: |
          version=${GITHUB_REF_NAME#v}
          skopeo login --username "$ACCOUNT" --password-stdin "${REGISTRY%%/*}" <<<"$PASSWORD"
          helm registry login --username "$ACCOUNT" --password-stdin "${REGISTRY%%/*}" <<<"$PASSWORD"
          for name in metaflow-node metaflow-agent; do
            skopeo copy "oci-archive:$name-$version-amd64.oci.tar" "docker://$REGISTRY/$name:$version"
          done
          helm push "metaflow-$version.tgz" "oci://$REGISTRY/charts"
      - name: Draft the release
        run: gh release create "$GITHUB_REF_NAME" --draft --verify-tag --generate-notes ./*
