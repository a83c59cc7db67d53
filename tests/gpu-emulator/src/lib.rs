//! A GPU for tests: it runs the PTX that ships, on a CPU, and finds what a GPU would punish.
//!
//! The crate is built as a shared library that stands in for `libcuda.so`, `libcublasLt.so` and `libnccl.so.2`. A
//! program finds it through `LD_LIBRARY_PATH`:
//!
//! - a test in its own process: `with_gpu(|| { ... })`, with cudarc inside;
//! - other processes: set `LD_LIBRARY_PATH` to `library_path()`, and look for `gpu-emulator: ` in what they say;
//! - a kernel alone, without any driver: `Module::new`, `Memory`, `run`.
//!
//! Settings in the environment:
//!
//! | `TINA_GPU_EMULATOR_...` | |
//! |---|---|
//! | `GPUS` | number of devices (1) |
//! | `MB` | memory of each device, which all processes share (4096) |
//! | `CONTEXT_MB` | what the driver takes of it for each process (0) |
//! | `CARD` | the file in which processes note how much they have; those with the same file share the devices (a file beside the library) |
//! | `CAPABILITY` | ten times the compute capability (86) |
//! | `DRIVER`, `CUBLASLT` | versions as the libraries say theirs (13000, 130000) |
//! | `GRAPHS` | 0: streams can't be captured |
//! | `WORKSPACE` | bytes that each algorithm for a product needs (0) |
//! | `PRODUCT_MB` | products fail while less is free, as cuBLASLt does when it has no room for a kernel (0) |
//! | `WSL_MB` | allocations that would leave less free fail with "not ready", as on WSL2 (0) |
//! | `ADDRESSES_MB` | the most addresses that can be reserved at once (any number) |
//! | `IDLE` | 1: no work is done, so that only the host's part takes time |
//! | `LOG` | a file that gets a line for each launch, product and copy to the host: name, bytes read, bytes written, floating point operations |
//!
//! | file | what it does |
//! |---|---|
//! | `ptx.rs`, `ptx/` | text to kernels: syntax, names, instructions |
//! | `launch.rs` | blocks, one after another |
//! | `warp.rs` | 32 lanes: branches, barriers |
//! | `access.rs`, `exchange.rs`, `matrix.rs` | its loads and stores, shuffles, tensor cores |
//! | `memory.rs`, `shared.rs` | device and shared memory: bounds, what was written, races |
//! | `streams.rs`, `blocks.rs` | which work comes before which |
//! | `driver.rs`, `driver/` | the functions of `libcuda.so` |
//! | `cublaslt.rs`, `nccl.rs` | those of `libcublasLt.so` and `libnccl.so.2` |
//!
//! What it can't tell: time, faults of `ptxas`, the last bits of approximate functions and of sums within a
//! matrix instruction, races between warps of a block through global memory (but every second launch runs them
//! the other way round).

mod access;
mod blocks;
#[allow(unsafe_code, non_snake_case)]
mod cublaslt;
#[allow(unsafe_code, non_snake_case)]
mod driver;
mod exchange;
mod fault;
mod launch;
mod matrix;
mod memory;
#[allow(unsafe_code, non_snake_case)]
mod nccl;
mod ptx;
mod registers;
mod shared;
mod streams;
mod testing;
mod warp;

pub use fault::{Fault, FaultKind, Result};
pub use launch::{Launch, SHARED_DEFAULT, SHARED_LIMIT, run};
pub use memory::{Counts, Memory};
pub use ptx::{Kernel, Module};
pub use streams::{Clock, Streams};
pub use testing::{
    copied_to_host, has_gpu, launched, library_path, with_gpu, with_gpu_of, with_gpu_where,
};
