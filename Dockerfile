# Images with ruststream, which makes any table a transactional task queue, and keeps derived data fresh:
# a PostgreSQL server with a demo, an extension image for CloudNativePG, and a worker without a server.
# docs/installing.md shows how to build and run them.
# 15 to 19.  The image for CloudNativePG needs at least 18.
ARG PG_MAJOR=18
ARG DEBIAN=trixie

FROM postgres:$PG_MAJOR-$DEBIAN AS build
ARG PG_MAJOR
RUN apt-get update && apt-get install -y --no-install-recommends gcc libc6-dev make "postgresql-server-dev-$PG_MAJOR"
COPY . /source
RUN make -C /source && make -C /source install DESTDIR=/stage && \
	mkdir -p /image/lib /image/share && \
	cp "/stage$(pg_config --pkglibdir)"/ruststream*.so /image/lib && \
	cp -r "/stage$(pg_config --sharedir)/extension" /image/share

# CloudNativePG mounts this image into the server's container.
FROM scratch AS cloudnative-pg
COPY --from=build /image /

FROM debian:$DEBIAN-slim AS build-worker
RUN apt-get update && apt-get install -y --no-install-recommends gcc libc6-dev make pkg-config \
	libcurl4-openssl-dev libjansson-dev libmariadb-dev libmicrohttpd-dev libpq-dev libsqlite3-dev libssl-dev
COPY . /source
RUN make -C /source client

# The command line for all databases.  HTTP handlers need the certificates.
FROM debian:$DEBIAN-slim AS worker
RUN apt-get update && apt-get install -y --no-install-recommends ca-certificates \
	libcurl4 libjansson4 libmariadb3 libmicrohttpd12 libpq5 libsqlite3-0 libssl3 && \
	rm -rf /var/lib/apt/lists/*
RUN useradd --uid 10001 --create-home ruststream
COPY --from=build-worker /source/src/client/build/ruststream /usr/local/bin/ruststream
# Programs run with the privileges of the worker, so it must not be root.  Kubernetes can verify only a number.
USER 10001
WORKDIR /home/ruststream
# Start the command without a shell, so that it receives SIGTERM.  "-" reads RUSTSTREAM_URL.
ENTRYPOINT ["ruststream"]
# On SQLite and MySQL, append "--allow-exec", "PROGRAM" for each program of a subscription.
CMD ["work", "-"]

# The last stage is the default target.
FROM postgres:$PG_MAJOR-$DEBIAN AS server
COPY --from=build /stage /
COPY examples/demo/shop.sql /demo.sql
COPY examples/demo/docker.sql /docker-entrypoint-initdb.d/demo.sql
# With the default of 8 processes, two long schedules make all others wait.
CMD ["postgres", "-c", "shared_preload_libraries=ruststream", "-c", "max_worker_processes=32"]
