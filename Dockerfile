# For machines with a container engine; `make images` needs none.
#   docker build --target cairn -t cairn.test/cairn:0.2.3 .
#   docker build --target cairn-operator -t cairn.test/cairn-operator:0.2.3 .
FROM docker.io/library/rust:1.95-bookworm AS build
RUN apt-get update -qq && apt-get install -y -qq --no-install-recommends g++ libclang-dev && rm -rf /var/lib/apt/lists/*
WORKDIR /src
COPY . .
# The cache holds RocksDB, the longest part of the build.
RUN --mount=type=cache,target=/usr/local/cargo/registry --mount=type=cache,target=/target \
    CARGO_TARGET_DIR=/target cargo build --locked --release -p cairn -p operator --bins && \
    mkdir /out && strip -o /out/cairn /target/release/cairn && strip -o /out/cairn-operator /target/release/cairn-operator

FROM docker.io/library/golang:1.26-bookworm AS tools
WORKDIR /src/e2e
COPY e2e .
RUN CGO_ENABLED=0 go build -trimpath -o /out/ go.etcd.io/etcd/etcdctl/v3 go.etcd.io/etcd/etcdutl/v3

FROM docker.io/library/debian:bookworm-slim AS base
RUN echo "nonroot:x:65532:65532:nonroot:/home/nonroot:/sbin/nologin" >> /etc/passwd && echo "nonroot:x:65532:" >> /etc/group

FROM base AS cairn-operator
COPY --from=build /out/cairn-operator /usr/local/bin/cairn-operator
USER 65532:65532
ENTRYPOINT ["/usr/local/bin/cairn-operator"]

# In etcd's own form, which manifests and probes count on.
FROM base AS cairn
COPY --from=build /out/cairn /usr/local/bin/cairn
COPY --from=tools /out/etcdctl /out/etcdutl /usr/local/bin/
# Backups need the public CAs to reach an object store.
COPY --from=build /etc/ssl/certs/ca-certificates.crt /etc/ssl/certs/
RUN ln -s cairn /usr/local/bin/etcd
WORKDIR /var/lib/etcd
EXPOSE 2379 2380
CMD ["/usr/local/bin/etcd"]
