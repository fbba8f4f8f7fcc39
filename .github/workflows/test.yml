# Run the short tests of test/runs.txt on each supported version of PostgreSQL, and the static checks and the long
# tests on Debian's version.  All jobs run in parallel.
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
      # The script takes the installed version, and installs the other packages.
      - run: script/test short

  debian:
    name: ${{ matrix.tests }}
    runs-on: ubuntu-24.04
    container:
      image: debian:bookworm
      # The long tests also mount file systems and create network namespaces.
      options: --init --privileged --shm-size=4g
    timeout-minutes: 90
    strategy:
      fail-fast: false
      matrix:
        tests: [static, long queue, long views, long client]
    env:
      DEBIAN_FRONTEND: noninteractive
    steps:
      - name: Install Git
        run: |
          apt-get update
          apt-get install -y --no-install-recommends ca-certificates git
          git config --system --add safe.directory "$GITHUB_WORKSPACE"
      - uses: actions/checkout@v4
      - run: script/test ${{ matrix.tests }}
