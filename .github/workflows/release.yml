# For a tag such as v0.3, build the packages and archives, and attach them to a draft release.  A maintainer then
# publishes the draft.  test/packages/run runs the same targets of make, and checks that the paths below match files.
name: release

on:
  push:
    tags: ['v*']

permissions:
  contents: read

env:
  DEBIAN_FRONTEND: noninteractive

jobs:
  packages:
    name: Debian packages for ${{ matrix.architecture }}
    runs-on: ${{ matrix.runner }}
    container: debian:bookworm
    timeout-minutes: 60
    strategy:
      matrix:
        include:
          - {architecture: amd64, runner: ubuntu-24.04}
          - {architecture: arm64, runner: ubuntu-24.04-arm}
    steps:
      # The build installs its other packages, and builds the extensions for each of these versions.
      - name: Install PostgreSQL from the PGDG repository
        run: |
          apt-get update
          apt-get install -y --no-install-recommends ca-certificates git gnupg postgresql-common make
          echo 'create_main_cluster = false' >>/etc/postgresql-common/createcluster.conf
          /usr/share/postgresql-common/pgdg/apt.postgresql.org.sh -y
          for version in 15 16 17 18 19; do
            apt-get install -y --no-install-recommends "postgresql-$version" "postgresql-server-dev-$version"
          done
      - uses: actions/checkout@v4
      - run: make deb
      - uses: actions/upload-artifact@v4
        with:
          name: ${{ matrix.architecture }}
          path: |
            dist/*.deb

  archives:
    name: Archives and the plain SQL edition
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - uses: actions/setup-node@v6
        with:
          node-version-file: src/node/package.json
      - run: pip install build
      - run: make dist
      - run: make plain
      - uses: actions/upload-artifact@v4
        with:
          name: archives
          path: |
            dist/*.zip
            dist/*.tar.gz
            dist/*.whl
            dist/*.tgz
      - uses: actions/upload-artifact@v4
        with:
          name: plain
          path: |
            ruststream.sql
            ruststream-base64.sql

  # Only this job may write, and it runs no code of the repository.
  draft:
    name: Draft release
    needs: [packages, archives]
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    permissions:
      contents: write
    env:
      GH_REPO: ${{ github.repository }}
      GH_TOKEN: ${{ github.token }}
    steps:
      - uses: actions/download-artifact@v4
        with:
          merge-multiple: true
      - name: Check that the tag names the version of the packages
        run: ls "ruststream_${GITHUB_REF_NAME#v}_amd64.deb"
      - name: Create the draft
        run: |
          gh release create "$GITHUB_REF_NAME" --draft --verify-tag \
            --title "ruststream ${GITHUB_REF_NAME#v}" --notes 'CHANGELOG.md lists the changes.' ./*
