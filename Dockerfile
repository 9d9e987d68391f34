# An image with all servers and the sidecar, for amd64 and arm64:
#   docker buildx build --platform linux/amd64,linux/arm64 -t REGISTRY/proxy-operator:0.8.0 --push .
# `make image` builds the same without a container engine.
FROM rust:1.95-bookworm AS build
ARG TARGETARCH
RUN apt-get update \
    && apt-get install -y --no-install-recommends ca-certificates cmake tzdata \
    && rm -rf /var/lib/apt/lists/*
WORKDIR /source
COPY . .
RUN --mount=type=cache,target=/usr/local/cargo/registry,sharing=locked \
    --mount=type=cache,target=/source/target,id=target-$TARGETARCH,sharing=locked \
    hack/release/image-root.sh /image

# hack/release/oci_archive.py reads ENV, USER and ENTRYPOINT from here.
FROM scratch
COPY --from=build /image/ /
ENV PATH=/usr/local/bin
ENV SSL_CERT_FILE=/etc/ssl/certs/ca-certificates.crt
USER 65532:65532
ENTRYPOINT ["proxy-operator"]
