# Images with ruststream, which makes any table a transactional task queue, and keeps derived data fresh:
# a PostgreSQL server with a demo, and an extension image for CloudNativePG.
# docs/installing.md shows how to build and run both.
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

FROM postgres:$PG_MAJOR-$DEBIAN AS server
COPY --from=build /stage /
COPY examples/demo/shop.sql /demo.sql
COPY examples/demo/docker.sql /docker-entrypoint-initdb.d/demo.sql
# With the default of 8 processes, two long schedules make all others wait.
CMD ["postgres", "-c", "shared_preload_libraries=ruststream", "-c", "max_worker_processes=32"]
