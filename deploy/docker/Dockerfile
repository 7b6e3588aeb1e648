# One image with m2t-coordinator, m2t-worker, m2t-trainer and m2t. Build it from the clone's root:
#
#   docker build -f deploy/docker/Dockerfile -t m2t .
#   docker build -f deploy/docker/Dockerfile -t m2t:gpu --build-arg DEVICE=gpu .
#
# RUST and BASE may name mirrors. PROGRAMS may name an image with a clone in /m2t that has target/dist, to skip compiling.
ARG RUST=docker.io/library/rust:1.95-bookworm
ARG BASE=docker.io/library/debian:bookworm-slim
ARG PROGRAMS=build
ARG DEVICE=cpu

# --- build: with the Rust version of rust-toolchain.toml; pip installs the pinned libtorch ---
FROM ${RUST} AS build
RUN apt-get update \
    && apt-get install -y --no-install-recommends g++ python3-pip \
    && rm -rf /var/lib/apt/lists/*
WORKDIR /m2t
COPY . .
ARG DEVICE
RUN case "$DEVICE" in cpu) cargo xtask set-up ;; gpu) cargo xtask set-up --cuda ;; *) echo "DEVICE must be cpu or gpu"; exit 2 ;; esac
RUN cargo build --profile dist --locked -p m2t -p m2t-coordinator -p m2t-worker -p m2t-trainer

# --- programs: only the files needed at run time; libtorch finds CUDA by its relative path ---
FROM ${PROGRAMS} AS programs
ARG DEVICE
RUN mkdir -p /opt/m2t/bin /opt/m2t/libtorch/torch \
    && cp /m2t/target/dist/m2t /m2t/target/dist/m2t-coordinator /m2t/target/dist/m2t-worker \
        /m2t/target/dist/m2t-trainer /opt/m2t/bin/ \
    && cp -a /m2t/.libtorch/torch/lib /m2t/.libtorch/nvidia /opt/m2t/libtorch/ \
    && mv /opt/m2t/libtorch/lib /opt/m2t/libtorch/torch/lib \
    && rm -f /opt/m2t/libtorch/torch/lib/libtorch_python.so \
    && if [ "$DEVICE" = cpu ]; then rm -f /opt/m2t/libtorch/torch/lib/*cuda*.so /opt/m2t/libtorch/torch/lib/*nvshmem*.so; fi

# --- the image: without compiler and root ---
FROM ${BASE}
LABEL org.opencontainers.image.title="m2t" \
      org.opencontainers.image.description="Trains ResNet encoders without labels, with Momentum² Teacher or by distillation, on one or many machines" \
      org.opencontainers.image.licenses="Apache-2.0"
# NCCL looks for libibverbs at run time, and falls back to TCP without it. Buckets and model hubs need the certificates.
RUN apt-get update \
    && apt-get install -y --no-install-recommends ca-certificates libstdc++6 libibverbs1 ibverbs-providers \
    && rm -rf /var/lib/apt/lists/* \
    && groupadd --gid 7117 m2t \
    && useradd --uid 7117 --gid m2t --home-dir /state --no-create-home --shell /usr/sbin/nologin m2t \
    && install -d -o m2t -g m2t -m 0750 /runs /state \
    && install -d /data
COPY --from=programs /opt/m2t /opt/m2t
# The NVIDIA_ variables are for NVIDIA's container runtime.
ENV PATH=/opt/m2t/bin:/usr/local/bin:/usr/bin:/bin \
    LD_LIBRARY_PATH=/opt/m2t/libtorch/torch/lib \
    M2T_CACHE=/tmp/m2t-cache \
    NVIDIA_VISIBLE_DEVICES=all \
    NVIDIA_DRIVER_CAPABILITIES=compute,utility
USER 7117:7117
WORKDIR /runs
VOLUME ["/runs", "/state"]
# The coordinator's gRPC port and page.
EXPOSE 7117 7118
# A coordinator writes a checkpoint after SIGTERM, and a worker drains: use docker run --stop-timeout 600.
STOPSIGNAL SIGTERM
CMD ["m2t", "--help"]
