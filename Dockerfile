# The images of the server and of the operator. `make deploy` builds and installs both.
#   docker build --target cairn -t cairn.test/cairn:0.3.0 .
#   docker build --target cairn-operator -t cairn.test/cairn-operator:0.3.0 .
FROM docker.io/library/rust:1.95-bookworm AS build
RUN apt-get update -qq && apt-get install -y -qq --no-install-recommends g++ libclang-dev make rsync && rm -rf /var/lib/apt/lists/*
COPY . /src
# cargo compares the times of files, so it would miss a change from an older clone. rsync renews the time of each file that differs.
RUN --mount=type=cache,id=cairn,target=/cache,sharing=locked \
    rsync --recursive --links --perms --checksum --delete /src /cache && \
    export CARGO_HOME=/cache/cargo XDG_CACHE_HOME="/cache/$(uname -m)" && make -C /cache/src release && \
    cd "$XDG_CACHE_HOME/cairn/release" && install -D -t /out cairn cairn-operator kubectl-cairn

FROM docker.io/library/golang:1.26-bookworm AS tools
WORKDIR /src
COPY e2e/go.mod e2e/go.sum ./
RUN CGO_ENABLED=0 go build -trimpath -gcflags=all=-dwarf=false -ldflags='-s -w' -o /out/ go.etcd.io/etcd/etcdctl/v3 go.etcd.io/etcd/etcdutl/v3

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
