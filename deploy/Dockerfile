# An image with quorated, quorate and quorate-gateway, their libraries, a CA bundle, and nothing else.
#
#   From source:          docker build -f deploy/Dockerfile -t quorate .
#   From built programs:  deploy/image/build target/dist quorate

ARG RUST_IMAGE=rust:1.95-bookworm

FROM scratch AS base
LABEL org.opencontainers.image.title="Quorate" \
      org.opencontainers.image.description="A Raft-replicated rate limiter" \
      org.opencontainers.image.licenses="Apache-2.0"
ENV PATH=/bin \
    QUORATE_CONFIG=/etc/quorate/node.toml
USER 65532:65532
# The node's gRPC and metrics ports, and the gateway's HTTP, gRPC and debug ports.
EXPOSE 7600 7680 8080 8081 6070
# Asks the program that the container runs, whether that is the node or the gateway.
HEALTHCHECK --interval=5s --timeout=5s --start-period=10m CMD ["/proc/1/exe", "healthcheck"]
CMD ["quorated"]

# The context of this target is a directory that deploy/image/assemble has filled.
FROM base AS local
COPY . /

FROM ${RUST_IMAGE} AS build
WORKDIR /source
COPY . .
RUN cargo build --profile dist --locked --bin quorated --bin quorate --bin quorate-gateway \
    && deploy/image/assemble target/dist /image

FROM base AS source
COPY --from=build /image /
