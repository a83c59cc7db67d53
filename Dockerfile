# Tina without Rust, Python or root:
#
#     docker build --tag tina .
#     docker run --rm --volume tina:/work tina up quickstart      # runs, and models of the Hub, stay in the volume
#
# For NVIDIA GPUs, whose containers get the driver from the host, but no cuBLASLt:
#
#     docker build --tag tina-gpu --target gpu .
#     docker run --rm --gpus all --volume tina:/work tina-gpu up quickstart --device cuda:0
#
# The targets `code` and `gpu-code` add Python, pytest, NumPy and bubblewrap for the `code` reward. Docker's default
# profiles forbid the namespaces and mounts of its sandbox (docs/code.md):
#
#     docker build --tag tina-code --target code .
#     docker run --rm --security-opt seccomp=unconfined --security-opt apparmor=unconfined \
#         --cap-drop ALL --security-opt no-new-privileges --volume tina:/work tina-code doctor
#
# All run without root, and on a read-only file system (`--read-only`): everything is written to the volume.

FROM rust:1.100-slim-bookworm AS build
WORKDIR /tina
COPY . .
RUN cargo build --release --locked --package tina

FROM python:3.12-slim-bookworm AS cublas
RUN pip install --no-cache-dir --no-deps --target /wheel "nvidia-cublas-cu12>=12.9,<13" "nvidia-cuda-nvrtc-cu12>=12.9,<13"

FROM python:3.12-slim-bookworm AS kernels
COPY .ci/gate/machine_code.py /tina/.ci/gate/
COPY crates/engine/model/src/cuda/ptx /tina/crates/engine/model/src/cuda/ptx
RUN python /tina/.ci/gate/machine_code.py --cubins /kernels

FROM debian:bookworm-slim AS cpu
COPY --from=build /etc/ssl/certs/ca-certificates.crt /etc/ssl/certs/
COPY --from=build /tina/target/release/tina /usr/local/bin/
RUN install --directory --owner=65532 --group=65532 /work
WORKDIR /work
ENV HOME=/work TMPDIR=/work NVIDIA_DRIVER_CAPABILITIES=compute,utility
USER 65532:65532
ENTRYPOINT ["tina"]

FROM cpu AS gpu
USER 0
COPY --from=cublas /wheel/nvidia/cublas/lib/libcublasLt.so.12 /usr/local/lib/
# cuBLASLt compiles some of its kernels at run time.
COPY --from=cublas /wheel/nvidia/cuda_nvrtc/lib/libnvrtc.so.12 /wheel/nvidia/cuda_nvrtc/lib/libnvrtc-builtins.so.* /usr/local/lib/
COPY --from=kernels /kernels/share/tina/. /usr/local/share/tina/
RUN ldconfig
USER 65532:65532

FROM cpu AS code
USER 0
# hadolint ignore=DL3008
RUN apt-get update && apt-get install -y --no-install-recommends bubblewrap python3 python3-numpy python3-pytest tzdata \
    && rm -rf /var/lib/apt/lists/*
USER 65532:65532

FROM gpu AS gpu-code
USER 0
# hadolint ignore=DL3008
RUN apt-get update && apt-get install -y --no-install-recommends bubblewrap python3 python3-numpy python3-pytest tzdata \
    && rm -rf /var/lib/apt/lists/*
USER 65532:65532

# The default.
FROM cpu
