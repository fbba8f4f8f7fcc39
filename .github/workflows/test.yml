# Run all three runs of script/test on Debian's version of PostgreSQL, and a selection of their tests on each
# supported version.  On macOS, run the README's examples.  All jobs run in parallel.
name: test

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

jobs:
  test:
    name: PostgreSQL ${{ matrix.postgres }}
    runs-on: ubuntu-24.04
    # The runner's own system has PostgreSQL and MySQL installed, and MySQL's packages conflict with MariaDB's.
    container:
      image: debian:bookworm
      # The tests kill servers, so a process must reap their orphans.
      options: --init
    timeout-minutes: 30
    strategy:
      fail-fast: false
      matrix:
        postgres: [15, 16, 17, 18, 19]
    env:
      DEBIAN_FRONTEND: noninteractive
      VERSION: ${{ matrix.postgres }}
    steps:
      - name: Install PostgreSQL from the PGDG repository
        run: |
          apt-get update
          apt-get install -y --no-install-recommends ca-certificates git gnupg postgresql-common
          echo 'create_main_cluster = false' >>/etc/postgresql-common/createcluster.conf
          /usr/share/postgresql-common/pgdg/apt.postgresql.org.sh -y
          apt-get install -y --no-install-recommends "postgresql-$VERSION"
      - uses: actions/checkout@v4
      # script/test takes Python, Go, Node.js and Java from conda-forge.  Without micromamba, it would skip their tests.
      - uses: mamba-org/setup-micromamba@v2
        with: {micromamba-binary-path: /usr/local/bin/micromamba, init-shell: none}
      # The script takes the installed version, and installs the other packages.
      - run: script/test versions github

  debian:
    name: ${{ matrix.run }}
    runs-on: ubuntu-24.04
    container:
      image: debian:bookworm
      # Some tests mount file systems and create network namespaces.
      options: --init --privileged --shm-size=4g
    timeout-minutes: 90
    strategy:
      fail-fast: false
      matrix:
        run: [main, long, release]
    env:
      DEBIAN_FRONTEND: noninteractive
    steps:
      - name: Install Git
        run: |
          apt-get update
          apt-get install -y --no-install-recommends ca-certificates git
          git config --system --add safe.directory "$GITHUB_WORKSPACE"
      - uses: actions/checkout@v4
      - uses: mamba-org/setup-micromamba@v2
        with: {micromamba-binary-path: /usr/local/bin/micromamba, init-shell: none}
      - run: script/test ${{ matrix.run }}

  # The other tests need Linux.  The commands for the build are those of docs/installing.md.
  macos:
    name: macOS
    runs-on: macos-15
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v4
      - name: Install the libraries and PostgreSQL from Homebrew
        run: |
          brew update
          brew install make pkgconf jansson curl openssl@3 sqlite libpq mariadb-connector-c libmicrohttpd postgresql@18
          for name in curl openssl@3 sqlite libpq mariadb-connector-c; do
            PKG_CONFIG_PATH="$(brew --prefix $name)/lib/pkgconfig:$PKG_CONFIG_PATH"
          done
          echo "PKG_CONFIG_PATH=$PKG_CONFIG_PATH" >>"$GITHUB_ENV"
          echo "$(brew --prefix postgresql@18)/bin" >>"$GITHUB_PATH"
          echo "$(brew --prefix sqlite)/bin" >>"$GITHUB_PATH"
      # Name the optional parts, so that the build fails if it does not find one of their libraries.
      - name: Build the client
        run: gmake -j 3 install-client PREFIX="$(brew --prefix)" DRIVERS='sqlite mysql postgres' HTTP=libmicrohttpd
      - name: Build the extensions
        run: gmake -j 3 install
      - name: Run the README's examples
        run: test/ports/examples
