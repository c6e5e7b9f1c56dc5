# Builds a container image from the source, with the same layout and settings as the image of a release
# (dist/container). See docs/containers.md.
FROM docker.io/library/rust:1-alpine AS build
RUN apk add --no-cache musl-dev
WORKDIR /src
COPY . .
# Like the release binaries, this one is static and not position-independent. An explicit target keeps the flag away
# from procedural macros. The state directory is world-writable, so that the agent can run as any user. The defaults
# are outside /etc/serfling, so that a directory that is mounted there does not hide them.
RUN target=$(rustc --print host-tuple) \
 && RUSTFLAGS=-Crelocation-model=static cargo build --profile dist --locked --bin serfling --target "$target" \
 && install -D -m 755 "target/$target/dist/serfling" /image/usr/bin/serfling \
 && install -D -m 644 dist/container/agent.json /image/etc/serfling.json \
 && install -d /image/etc/serfling \
 && install -D -m 644 LICENSE /image/usr/share/doc/serfling/copyright \
 && install -d -m 1777 /image/var/lib/serfling \
 && /image/usr/bin/serfling version

FROM scratch
COPY --from=build /image /
USER 65534:65534
VOLUME ["/var/lib/serfling"]
ENV PATH=/usr/bin
ENTRYPOINT ["serfling", "agent", "-config-file=/etc/serfling.json", "-config-dir=/etc/serfling"]
