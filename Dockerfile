# An image with all servers and the sidecar. docs/start/install.md says how to build it for your nodes' platform, and
# `make image` builds the same without a container engine. Use nothing here that needs BuildKit, such as `RUN --mount`,
# because `gcloud builds submit --tag` would refuse it.
FROM rust:1.95-bookworm AS build
RUN apt-get update \
    && apt-get install -y --no-install-recommends ca-certificates cmake \
    && rm -rf /var/lib/apt/lists/*
WORKDIR /source
COPY . .
# The cargo profile. With `quick`, the build is much shorter, but the programs are not optimised.
ARG PROFILE=release
# By default, hack/lib/compiler-jobs.sh chooses as many jobs as fit into the memory.
ARG CARGO_BUILD_JOBS
RUN hack/release/image-root.sh /image && rm -rf target

# hack/release/oci_archive.py reads ENV, USER and ENTRYPOINT from here.
FROM scratch
COPY --from=build /image/ /
ENV PATH=/usr/local/bin
ENV SSL_CERT_FILE=/etc/ssl/certs/ca-certificates.crt
USER 65532:65532
ENTRYPOINT ["proxy-operator"]
