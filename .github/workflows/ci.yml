# Runs CI. For a tag vVERSION it then builds, tries and publishes a release. Started by hand, it is
# a dry run of that release, which publishes nothing.
name: CI

on:
  push:
    branches: [main]
    tags: ["v*"]
  pull_request:
  workflow_dispatch:
  # Only the dependencies are checked then, because advisories appear without a commit.
  schedule:
    - cron: "17 4 * * 1"

permissions:
  contents: read

jobs:
  test:
    if: github.event_name != 'schedule'
    strategy:
      fail-fast: false
      matrix:
        include:
          - runner: ubuntu-24.04
            command: CI_MINUTES=300 .ci/run
          # Only a real Arm processor shows the faults of weak memory ordering.
          - runner: ubuntu-24.04-arm
            command: make test test-long
    runs-on: ${{ matrix.runner }}
    # The tests run as root, and make network namespaces and mounts.
    container:
      image: rust:1.100-bookworm
      options: --privileged --init --shm-size 4g
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v3
        with:
          init-shell: none
      - uses: taiki-e/install-action@v2
        with:
          tool: cargo-nextest
      - run: |
          git config --global --add safe.directory "$PWD"
          rustup component add clippy rustfmt
          apt-get update
          apt-get install -y python3-pip python3-venv
      - run: ${{ matrix.command }}

  dependencies:
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: taiki-e/install-action@v2
        with:
          tool: cargo-deny
      - run: cargo deny --locked check

  build:
    if: github.ref_type == 'tag' || github.event_name == 'workflow_dispatch'
    runs-on: ubuntu-24.04
    outputs:
      image: ${{ steps.names.outputs.image }}
    env:
      TABLE: .demo/model.safetensors
      TENSOR: embeddings.word_embeddings.weight
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - name: Check that the tag names the version in Cargo.toml
        if: github.ref_type == 'tag'
        run: grep -Fx "version = \"${GITHUB_REF_NAME#v}\"" Cargo.toml
      - name: Name the image
        id: names
        run: |
          version=$(sed -n 's/^version = "\(.*\)"/\1/p' Cargo.toml)
          echo "image=ghcr.io/${GITHUB_REPOSITORY,,}:$version" >>"$GITHUB_OUTPUT"
      - uses: mamba-org/setup-micromamba@v3
        with:
          init-shell: none
      - run: rustup toolchain install 1.100 --profile minimal && rustup default 1.100
      - run: make release IMAGE_REPOSITORY="ghcr.io/${GITHUB_REPOSITORY,,}"
      - uses: actions/upload-artifact@v7
        with:
          name: release
          path: target/publish
      - name: Try the wheel
        run: |
          python3 -m venv target/try
          target/try/bin/pip install twine target/publish/*_x86_64.whl
          target/try/bin/twine check target/publish/mneme_store-*
          make "$TABLE"
          target/try/bin/mneme demo --table "$TABLE" --tensor "$TENSOR"
      - uses: docker/setup-qemu-action@v4
      - uses: docker/setup-buildx-action@v4
      - name: Try the image for both processors, and check that the chart names it
        env:
          IMAGE: ${{ steps.names.outputs.image }}
        run: |
          for platform in linux/arm64 linux/amd64; do
            scripts/make_image target/publish --load --platform "$platform" --tag "$IMAGE"
            docker run --rm --platform "$platform" "$IMAGE" --version
          done
          docker run --rm --volume "$PWD/$TABLE:/table.safetensors:ro" "$IMAGE" \
            demo --table /table.safetensors --tensor "$TENSOR"
          helm template mneme target/publish/mneme-*.tgz | grep -F "image: \"$IMAGE\""

  publish:
    if: github.event_name == 'push' && github.ref_type == 'tag'
    needs: [test, dependencies, build]
    runs-on: ubuntu-24.04
    permissions:
      contents: write
      packages: write
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v7
        with:
          name: release
          path: target/publish
      - uses: docker/setup-qemu-action@v4
      - uses: docker/setup-buildx-action@v4
      - uses: docker/login-action@v4
        with:
          registry: ghcr.io
          username: ${{ github.actor }}
          password: ${{ github.token }}
      - name: Publish the image
        env:
          IMAGE: ${{ needs.build.outputs.image }}
        run: scripts/make_image target/publish --push --platform linux/amd64,linux/arm64 --tag "$IMAGE"
      - name: Publish the files
        env:
          GH_TOKEN: ${{ github.token }}
        run: gh release create "$GITHUB_REF_NAME" --notes "See CHANGELOG.md." target/publish/*

  # It comes last, because PyPI never takes a version twice. It needs no token: PyPI trusts this
  # workflow in this environment.
  pypi:
    needs: publish
    runs-on: ubuntu-24.04
    environment: pypi
    permissions:
      id-token: write
    steps:
      - uses: actions/download-artifact@v7
        with:
          name: release
          path: release
      - run: mkdir dist && mv release/mneme_store-* dist
      - uses: pypa/gh-action-pypi-publish@release/v1
