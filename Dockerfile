# Larder's image: one static binary that runs as an unprivileged user. No shell, no package manager.
#
#   docker build --tag larder .
#
# Builds from a clone on amd64 and arm64. `tests/deploy/k8s/image` builds the same image without
# Docker: it reads the last stage of this file.
#
# The binary is the one of a release (packages/binary). `--build-arg BINARY=quick` compiles once
# instead of twice, and the nodes are slower.

ARG RUST_VERSION=1.100
ARG BINARY=release

FROM rust:${RUST_VERSION}-bookworm AS manifests
WORKDIR /larder
# Cargo reads the manifest of every member of the workspace.
COPY Cargo.toml Cargo.lock ./
COPY .cargo .cargo
COPY benches/Cargo.toml benches/
COPY clients/rust/Cargo.toml clients/rust/
COPY crates/base/Cargo.toml crates/base/
COPY crates/cli/Cargo.toml crates/cli/
COPY crates/core/Cargo.toml crates/core/
COPY crates/redis/Cargo.toml crates/redis/
COPY crates/state/Cargo.toml crates/state/
COPY crates/store/Cargo.toml crates/store/
COPY crates/terms/Cargo.toml crates/terms/
COPY tests/harness/Cargo.toml tests/harness/
COPY tests/models/Cargo.toml tests/models/
COPY tests/sim/Cargo.toml tests/sim/

FROM manifests AS quick
# Compiles the dependencies with empty crates, in a layer that source changes do not invalidate.
RUN for crate in . clients/rust crates/*; do mkdir "$crate/src" && touch "$crate/src/lib.rs"; done \
    && echo 'fn main() {}' > src/main.rs \
    && cargo build --release --locked --bin larder --package larder

# Cargo compares modification times, and the sources may be older than the empty crates.
COPY proto/generated proto/generated
COPY clients/rust clients/rust
COPY crates crates
COPY src src
RUN touch src/lib.rs src/main.rs clients/rust/src/lib.rs crates/*/src/lib.rs \
    && cargo rustc --release --locked --bin larder --package larder \
        -- -C target-feature=+crt-static \
    && mkdir -p /image/data \
    && strip -o /image/larder target/release/larder

FROM manifests AS release
COPY proto/generated proto/generated
COPY clients/rust clients/rust
COPY crates crates
COPY src src
COPY packages/binary packages/load packages/
COPY tests/tools/static-binary tests/tools/
RUN mkdir -p /image/data \
    && strip -o /image/larder "$(packages/binary)"

# hadolint ignore=DL3006
FROM ${BINARY} AS build
WORKDIR /larder
COPY packages/notices packages/
RUN packages/notices > /image/notices

FROM scratch
LABEL org.opencontainers.image.title="larder" \
      org.opencontainers.image.description="A replicated in-memory cache: acknowledged means on disk at a majority." \
      org.opencontainers.image.version="0.8.0" \
      org.opencontainers.image.licenses="Apache-2.0"
COPY --from=build /image/larder /usr/local/bin/larder
COPY --from=build /image/notices /usr/share/doc/larder/THIRD-PARTY-NOTICES
# Empty. A new volume mounted here inherits this owner, so that the node can write to it.
COPY --from=build --chown=65532:65532 /image/data /var/lib/larder
ENV PATH="/usr/local/bin"
USER 65532:65532
EXPOSE 7400 7401 7402 6379
HEALTHCHECK --interval=10s --timeout=5s --start-period=30s --retries=3 CMD ["/usr/local/bin/larder", "healthcheck"]
ENTRYPOINT ["/usr/local/bin/larder"]
