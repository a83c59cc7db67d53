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
# Both run without root, and on a read-only file system (`--read-only`): everything is written to the volume.

FROM rust:1.95-slim-bookworm AS build
WORKDIR /tina
COPY . .
RUN cargo build --release --locked --package tina

FROM python:3.12-slim-bookworm AS cublas
RUN pip install --no-cache-dir --no-deps --target /wheel "nvidia-cublas-cu12>=12.9,<13" "nvidia-cuda-nvrtc-cu12>=12.9,<13"

FROM python:3.12-slim-bookworm AS kernels
COPY .ci/machine_code.py /tina/.ci/
COPY crates/model/src/cuda/kernels.ptx /tina/crates/model/src/cuda/
RUN python /tina/.ci/machine_code.py --cubins /kernels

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

# The default.
FROM cpu
