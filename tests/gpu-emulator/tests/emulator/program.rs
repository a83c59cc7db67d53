//! Runs unmodified cudarc code against the emulator.
// Kernel launches and matmuls are unsafe functions in cudarc.
#![allow(unsafe_code)]

use std::ffi::c_void;
use std::ptr::null_mut;
use std::sync::Arc;

use cudarc::cublaslt::{CudaBlasLT, Matmul, MatmulConfig, result as blas, sys as lt};
use cudarc::driver::{
    CudaContext, CudaSlice, CudaStream, DevicePtr, DevicePtrMut, LaunchConfig, PushKernelArg,
    result, sys,
};
use cudarc::nvrtc::Ptx;
use half::bf16;
use tina_gpu_emulator::{with_gpu, with_gpu_of};

/// A PTX kernel that computes `y[i] += a * x[i]` for each i below n.
const AXPY: &str = "
.version 8.4
.target sm_80
.address_size 64
.visible .entry axpy(.param .u64 y, .param .u64 x, .param .f32 a, .param .u32 n)
{
    .reg .pred %p<2>; .reg .b32 %r<5>; .reg .f32 %f<4>; .reg .b64 %rd<6>;
    ld.param.u64 %rd0, [y];
    ld.param.u64 %rd1, [x];
    ld.param.f32 %f0, [a];
    ld.param.u32 %r0, [n];
    mov.u32 %r1, %ctaid.x;
    mov.u32 %r2, %ntid.x;
    mov.u32 %r3, %tid.x;
    mad.lo.s32 %r4, %r1, %r2, %r3;
    setp.ge.u32 %p0, %r4, %r0;
    @%p0 bra $end;
    mul.wide.u32 %rd2, %r4, 4;
    add.s64 %rd3, %rd0, %rd2;
    add.s64 %rd4, %rd1, %rd2;
    ld.global.f32 %f1, [%rd3];
    ld.global.f32 %f2, [%rd4];
    fma.rn.f32 %f3, %f0, %f2, %f1;
    st.global.f32 [%rd3], %f3;
$end:
    ret;
}";

/// `CUBLAS_OP_T`.
const TRANSPOSED: i32 = 1;

fn pointer<T>(value: &T) -> *const c_void {
    (value as *const T).cast()
}

fn stream() -> Arc<CudaStream> {
    let context = CudaContext::new(0).unwrap();
    // Event tracking must be off for graph capture.
    // SAFETY: the tests synchronize their streams themselves. The one that deliberately doesn't
    // runs only on the emulator, which detects it.
    unsafe { context.disable_event_tracking() };
    context.new_stream().unwrap()
}

fn axpy(stream: &Arc<CudaStream>, y: &mut CudaSlice<f32>, x: &CudaSlice<f32>, n: u32) {
    let module = stream.context().load_module(Ptx::from_src(AXPY)).unwrap();
    let function = module.load_function("axpy").unwrap();
    let mut launch = stream.launch_builder(&function);
    launch.arg(y).arg(x).arg(&2.0f32).arg(&n);
    // SAFETY: these are the kernel's parameters, and the slices have n elements.
    unsafe { launch.launch(LaunchConfig::for_num_elems(n)) }.unwrap();
}

const THREAD_LOCAL: sys::CUstreamCaptureMode =
    sys::CUstreamCaptureMode::CU_STREAM_CAPTURE_MODE_THREAD_LOCAL;

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: the GPU emulator")]
fn launches_and_captures_a_graph() -> Result<(), String> {
    with_gpu(|| {
        let stream = stream();
        let x: Vec<f32> = (0..1000).map(|i| i as f32).collect();
        let mut given = stream.clone_htod(&x).unwrap();
        let mut sum = stream.alloc_zeros::<f32>(1000).unwrap();
        axpy(&stream, &mut sum, &given, 1000);
        let expected = |times: f32| x.iter().map(|x| times * x).collect::<Vec<_>>();
        assert_eq!(stream.clone_dtoh(&sum).unwrap(), expected(2.0));

        stream.begin_capture(THREAD_LOCAL).unwrap();
        axpy(&stream, &mut sum, &given, 1000);
        axpy(&stream, &mut sum, &given, 1000);
        let graph = stream
            .end_capture(sys::CUgraphInstantiate_flags(0))
            .unwrap()
            .unwrap();
        // Capturing runs nothing. Each graph launch reads the memory as it is at launch time.
        assert_eq!(stream.clone_dtoh(&sum).unwrap(), expected(2.0));
        graph.launch().unwrap();
        assert_eq!(stream.clone_dtoh(&sum).unwrap(), expected(6.0));
        stream.memcpy_htod(&vec![0.0f32; 1000], &mut given).unwrap();
        graph.launch().unwrap();
        assert_eq!(stream.clone_dtoh(&sum).unwrap(), expected(6.0));
        stream.synchronize().unwrap();
    })
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: the GPU emulator")]
fn a_graph_with_an_old_pointer() {
    let fault = with_gpu(|| {
        let stream = stream();
        let x = stream.clone_htod(&[1.0f32; 64]).unwrap();
        let mut sum = stream.alloc_zeros::<f32>(64).unwrap();
        stream.begin_capture(THREAD_LOCAL).unwrap();
        axpy(&stream, &mut sum, &x, 64);
        let graph = stream
            .end_capture(sys::CUgraphInstantiate_flags(0))
            .unwrap()
            .unwrap();
        graph.launch().unwrap();
        drop(x);
        let _other = stream.clone_htod(&[1.0f32; 64]).unwrap();
        assert!(graph.launch().is_err());
    });
    assert!(fault.unwrap_err().starts_with("cuGraphLaunch: OutOfBounds"));
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: the GPU emulator")]
fn memory_that_is_never_given_back() {
    let fault = with_gpu(|| {
        let stream = stream();
        stream.alloc_zeros::<f32>(64).unwrap().leak();
    });
    assert!(
        fault
            .unwrap_err()
            .contains("Leak: 256 bytes in 1 allocations")
    );
}

/// A second process sees this process's allocations, and its own memory is reclaimed when it dies.
#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: the GPU emulator")]
fn processes_share_the_memory_of_a_gpu() -> Result<(), String> {
    const SECOND: &str = "TINA_SECOND_PROCESS";
    with_gpu_of(64, || {
        let stream = stream();
        let free = || stream.context().mem_get_info().unwrap().0 >> 20;
        if std::env::var_os(SECOND).is_some() {
            assert_eq!(free(), 24);
            assert!(stream.alloc_zeros::<u8>(30 << 20).is_err());
            let _held = stream.alloc_zeros::<u8>(20 << 20).unwrap();
            assert_eq!(free(), 4);
            std::process::abort();
        }
        let _held = stream.alloc_zeros::<u8>(40 << 20).unwrap();
        let mut second = std::process::Command::new(std::env::current_exe().unwrap());
        let name = "program::processes_share_the_memory_of_a_gpu";
        let second = second.args([name, "--exact"]).env(SECOND, "1").output();
        let status = second.unwrap().status;
        assert_eq!(
            std::os::unix::process::ExitStatusExt::signal(&status),
            Some(6)
        );
        assert_eq!(free(), 24);
    })
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: the GPU emulator")]
fn streams_that_nothing_orders() {
    let fault = with_gpu(|| {
        let stream = stream();
        let other = stream.context().new_stream().unwrap();
        let x = stream.clone_htod(&[1.0f32; 64]).unwrap();
        let mut sum = other.alloc_zeros::<f32>(64).unwrap();
        axpy(&other, &mut sum, &x, 64);
    });
    assert!(fault.unwrap_err().contains("Unordered: stream 1 reads"));
}

/// A copy to pinned memory becomes visible only after the host synchronizes.
#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: the GPU emulator")]
fn pinned_memory_before_and_after_its_copy() {
    let fault = with_gpu(|| {
        let stream = stream();
        let mut x = stream.clone_htod(&[7u32; 4]).unwrap();
        // SAFETY: the flags are valid, and the uninitialized memory is written by a copy before it
        // is read.
        let pinned = unsafe { result::malloc_host(16, 0) }.unwrap().cast::<u32>();
        // SAFETY: the allocation has 16 bytes for 4 words, has no other reference, and is freed
        // after the slice's last use.
        let words = unsafe { std::slice::from_raw_parts_mut(pinned, 4) };
        stream.memcpy_dtoh(&x, words).unwrap();
        assert_ne!(words, [7; 4]);
        stream.synchronize().unwrap();
        assert_eq!(words, [7; 4]);

        // An upload followed by a download into the same pinned buffer is not a fault.
        stream.memcpy_htod(words, &mut x).unwrap();
        stream.memcpy_dtoh(&x, words).unwrap();
        stream.synchronize().unwrap();
        assert_eq!(words, [7; 4]);

        stream.memcpy_htod(words, &mut x).unwrap();
        words[0] = 8;
        assert!(stream.synchronize().is_err());
        // SAFETY: `pinned` came from `malloc_host`, and `words` is not used after this.
        let _ = unsafe { result::free_host(pinned.cast::<c_void>()) };
    });
    assert!(
        fault
            .unwrap_err()
            .starts_with("cuStreamSynchronize: HostMemory")
    );
}

/// Reserves an address range and maps 2 MB into it, using CUDA's virtual memory API.
unsafe fn mapped() -> u64 {
    const BYTES: usize = 2 << 20;
    let location = sys::CUmemLocation {
        type_: sys::CUmemLocationType::CU_MEM_LOCATION_TYPE_DEVICE,
        id: 0,
    };
    let access = sys::CUmemAccessDesc {
        location,
        flags: sys::CUmemAccess_flags::CU_MEM_ACCESS_FLAGS_PROT_READWRITE,
    };
    // SAFETY: this C struct holds only integers, enums and a pointer, for which all-zero bytes are
    // valid.
    let mut kind: sys::CUmemAllocationProp = unsafe { std::mem::zeroed() };
    kind.type_ = sys::CUmemAllocationType::CU_MEM_ALLOCATION_TYPE_PINNED;
    kind.location = location;
    let (mut start, mut memory) = (0, 0);
    // SAFETY: the output pointers refer to live locals, and the mapped range lies inside the
    // reservation.
    unsafe {
        let reserved = sys::cuMemAddressReserve(&mut start, 2 * BYTES, 0, 0, 0);
        reserved.result().unwrap();
        let created = sys::cuMemCreate(&mut memory, BYTES, &kind, 0);
        created.result().unwrap();
        let mapped = sys::cuMemMap(start, BYTES, 0, memory, 0);
        mapped.result().unwrap();
        sys::cuMemRelease(memory).result().unwrap();
        let accessible = sys::cuMemSetAccess(start, BYTES, &access, 1);
        accessible.result().unwrap();
    }
    start
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: the GPU emulator")]
fn memory_is_unmapped_under_a_kernel() {
    let fault = with_gpu(|| {
        let stream = stream();
        // SAFETY: the memset stays inside the mapped range. The early unmap is deliberate, and
        // affects only emulated device memory.
        unsafe {
            let start = mapped();
            result::memset_d8_async(start, 1, 2 << 20, stream.cu_stream()).unwrap();
            assert!(sys::cuMemUnmap(start, 2 << 20).result().is_err());
        }
    });
    assert!(fault.unwrap_err().contains("cuMemUnmap: Unordered"));
}

/// Returns small integers in bf16, so that sums are exact.
fn numbers(count: usize, seed: usize) -> Vec<bf16> {
    (0..count)
        .map(|i| bf16::from_f32(((i * 7 + seed) % 17) as f32 - 8.0))
        .collect()
}

/// Checks a linear layer, `y = x Wᵀ` with row-major matrices. cuBLASLt is column-major, so the same
/// buffers are passed to it as `y = Wᵀ x`.
#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: the GPU emulator")]
fn matmul_with_cublaslt() -> Result<(), String> {
    with_gpu(|| {
        let stream = stream();
        let (rows, outputs, inputs, pitch) = (5, 70, 33, 40);
        let (x, w) = (numbers(rows * pitch, 1), numbers(outputs * inputs, 2));
        let (x_there, w_there) = (
            stream.clone_htod(&x).unwrap(),
            stream.clone_htod(&w).unwrap(),
        );
        let mut y = stream.clone_htod(&vec![bf16::ONE; rows * outputs]).unwrap();
        let config = MatmulConfig {
            transa: true,
            transb: false,
            transc: false,
            m: outputs as u64,
            n: rows as u64,
            k: inputs as u64,
            alpha: 0.5,
            lda: inputs as i64,
            ldb: pitch as i64,
            beta: 2.0,
            ldc: outputs as i64,
            stride_a: None,
            stride_b: None,
            stride_c: None,
            stride_bias: None,
            batch_size: None,
        };
        let library = CudaBlasLT::new(stream.clone()).unwrap();
        // SAFETY: the slices have the sizes that the configuration names.
        unsafe { library.matmul(config, &w_there, &x_there, &mut y, None, None) }.unwrap();
        let y = stream.clone_dtoh(&y).unwrap();
        for (index, y) in y.into_iter().enumerate() {
            let (row, output) = (index / outputs, index % outputs);
            let product = |k: usize| x[row * pitch + k].to_f32() * w[output * inputs + k].to_f32();
            let sum: f32 = (0..inputs).map(product).sum();
            assert_eq!(y, bf16::from_f32(0.5 * sum + 2.0), "[{row}][{output}]");
        }
    })
}

/// cuBLASLt 13 can't choose an algorithm during stream capture, and the attempt invalidates the
/// capture.
#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: the GPU emulator")]
fn a_choice_of_cublaslt_within_a_capture() {
    let fault = with_gpu(|| {
        let stream = stream();
        let library = CudaBlasLT::new(stream.clone()).unwrap();
        let [a, b, mut c] = [1, 2, 3].map(|seed| stream.clone_htod(&numbers(64, seed)).unwrap());
        let config = MatmulConfig {
            transa: false,
            transb: false,
            transc: false,
            m: 8,
            n: 8,
            k: 8,
            alpha: 1.0,
            lda: 8,
            ldb: 8,
            beta: 0.0,
            ldc: 8,
            stride_a: None,
            stride_b: None,
            stride_c: None,
            stride_bias: None,
            batch_size: None,
        };
        stream.begin_capture(THREAD_LOCAL).unwrap();
        // SAFETY: the slices have the sizes that the configuration names.
        assert!(unsafe { library.matmul(config, &a, &b, &mut c, None, None) }.is_err());
        assert!(
            stream
                .end_capture(sys::CUgraphInstantiate_flags(0))
                .is_err()
        );
    });
    assert!(
        fault
            .unwrap_err()
            .starts_with("cublasLtMatmulAlgoGetHeuristic: not allowed during stream capture")
    );
}

/// Returns whether a capture stays valid while another thread allocates and frees memory.
fn survives_another_thread(mode: sys::CUstreamCaptureMode) -> bool {
    let stream = stream();
    let context = Arc::clone(stream.context());
    stream.begin_capture(mode).unwrap();
    let other = std::thread::spawn(move || {
        context.bind_to_thread()?;
        // SAFETY: the memory is freed once, and is never accessed.
        unsafe { result::free_sync(result::malloc_sync(1024)?) }
    });
    let has_allocated = other.join().unwrap().is_ok();
    let is_valid = stream.end_capture(sys::CUgraphInstantiate_flags(0)).is_ok();
    assert_eq!(has_allocated, is_valid);
    is_valid
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: the GPU emulator")]
fn a_thread_local_capture_lets_other_threads_allocate() -> Result<(), String> {
    with_gpu(|| assert!(survives_another_thread(THREAD_LOCAL)))
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: the GPU emulator")]
fn a_global_capture_forbids_other_threads_to_allocate() {
    let global = sys::CUstreamCaptureMode::CU_STREAM_CAPTURE_MODE_GLOBAL;
    let fault = with_gpu(|| assert!(!survives_another_thread(global)));
    assert_eq!(
        fault.unwrap_err(),
        "cuMemAlloc_v2: not allowed during stream capture"
    );
}

/// Creates the layout of a strided batch of contiguous matrices.
fn layout(kind: lt::cudaDataType, sides: [usize; 2], count: usize) -> lt::cublasLtMatrixLayout_t {
    use lt::cublasLtMatrixLayoutAttribute_t as Attribute;
    let [rows, columns] = sides;
    let layout =
        blas::create_matrix_layout(kind, rows as u64, columns as u64, rows as i64).unwrap();
    let (count, stride) = (count as i32, (rows * columns) as i64);
    let counts = Attribute::CUBLASLT_MATRIX_LAYOUT_BATCH_COUNT;
    let strides = Attribute::CUBLASLT_MATRIX_LAYOUT_STRIDED_BATCH_OFFSET;
    // SAFETY: the pointers refer to an i32 and an i64, which are the types of these attributes.
    unsafe {
        blas::set_matrix_layout_attribute(layout, counts, pointer(&count), 4).unwrap();
        blas::set_matrix_layout_attribute(layout, strides, pointer(&stride), 8).unwrap();
    }
    layout
}

/// Computes a batched matmul D = A Bᵀ with bf16 inputs and f32 outputs, through the low-level
/// functions that the CUDA backend uses.
#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: the GPU emulator")]
fn batched_matmul() -> Result<(), String> {
    with_gpu(|| {
        let stream = stream();
        let (m, n, k, batch) = (6, 5, 20, 3);
        let (a, b) = (numbers(batch * m * k, 3), numbers(batch * n * k, 4));
        let (a_there, b_there) = (
            stream.clone_htod(&a).unwrap(),
            stream.clone_htod(&b).unwrap(),
        );
        let mut d = stream.alloc_zeros::<f32>(batch * m * n).unwrap();
        // SAFETY: every pointer refers to a live value of the type that the function expects, and
        // the layouts match the sizes of the slices.
        unsafe {
            let compute = lt::cublasComputeType_t::CUBLAS_COMPUTE_32F;
            let (f32, bf16) = (lt::cudaDataType::CUDA_R_32F, lt::cudaDataType::CUDA_R_16BF);
            let desc = blas::create_matmul_desc(compute, f32).unwrap();
            let transposed = lt::cublasLtMatmulDescAttributes_t::CUBLASLT_MATMUL_DESC_TRANSB;
            blas::set_matmul_desc_attribute(desc, transposed, pointer(&TRANSPOSED), 4).unwrap();
            let a_layout = layout(bf16, [m, k], batch);
            let b_layout = layout(bf16, [n, k], batch);
            let d_layout = layout(f32, [m, n], batch);
            let preference = blas::create_matmul_pref().unwrap();
            let library = blas::create_handle().unwrap();
            let choice = blas::get_matmul_algo_heuristic(
                library, desc, a_layout, b_layout, d_layout, d_layout, preference,
            );
            let (a, b) = (a_there.device_ptr(&stream).0, b_there.device_ptr(&stream).0);
            let d = d.device_ptr_mut(&stream).0;
            let (one, zero) = (1.0f32, 0.0f32);
            blas::matmul(
                library,
                desc,
                pointer(&one),
                pointer(&zero),
                a as _,
                a_layout,
                b as _,
                b_layout,
                d as _,
                d_layout,
                d as _,
                d_layout,
                &choice.unwrap().algo,
                null_mut(),
                0,
                stream.cu_stream().cast(),
            )
            .unwrap();
        }
        for (index, found) in stream.clone_dtoh(&d).unwrap().into_iter().enumerate() {
            let (batch, column, row) = (index / (m * n), index / m % n, index % m);
            let a = |i: usize| a[(batch * k + i) * m + row].to_f32();
            let b = |i: usize| b[(batch * k + i) * n + column].to_f32();
            let expected: f32 = (0..k).map(|i| a(i) * b(i)).sum();
            assert_eq!(found, expected, "[{batch}][{row}][{column}]");
        }
    })
}

/// Runs `misuse` with a stream on each of two GPUs, and returns the fault that it causes.
macro_rules! fault_on_two_gpus {
    (|$first:ident, $second:ident| $misuse:block) => {
        tina_gpu_emulator::with_gpu_where(&[("TINA_GPU_EMULATOR_GPUS", "2")], || {
            let [$first, $second] = [0, 1].map(|gpu| {
                let context = CudaContext::new(gpu).unwrap();
                // SAFETY: each buffer is used on one stream, or its use is refused.
                unsafe { context.disable_event_tracking() };
                context.new_stream().unwrap()
            });
            $misuse
        })
        .unwrap_err()
    };
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: the GPU emulator")]
fn memory_of_another_gpu() {
    let fault = fault_on_two_gpus!(|first, second| {
        let memory = first.alloc_zeros::<f32>(64).unwrap();
        assert!(second.clone_dtoh(&memory).is_err());
        // The fault is confined to the context in which it happened.
        assert_eq!(first.clone_dtoh(&memory).unwrap(), [0.0; 64]);
    });
    assert!(fault.contains("WrongContext: GPU 1 accesses"), "{fault}");
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: the GPU emulator")]
fn a_stream_of_another_gpu() {
    let fault = fault_on_two_gpus!(|first, second| {
        second.context().bind_to_thread().unwrap();
        // SAFETY: the stream is live.
        assert!(unsafe { result::stream::synchronize(first.cu_stream()) }.is_err());
    });
    assert!(fault.contains("the stream belongs to GPU 0"), "{fault}");
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: the GPU emulator")]
fn a_module_of_another_gpu() {
    let fault = fault_on_two_gpus!(|first, second| {
        let module = first.context().load_module(Ptx::from_src(AXPY)).unwrap();
        let function = module.load_function("axpy").unwrap();
        let mut launch = second.launch_builder(&function);
        launch.arg(&0u64).arg(&0u64).arg(&2.0f32).arg(&0u32);
        // SAFETY: these are the kernel's parameters, and it touches no memory if n is 0.
        assert!(unsafe { launch.launch(LaunchConfig::for_num_elems(1)) }.is_err());
    });
    assert!(
        fault.contains("the kernel's module belongs to GPU 0"),
        "{fault}"
    );
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: the GPU emulator")]
fn each_gpu_has_its_own_memory() -> Result<(), String> {
    let settings = [
        ("TINA_GPU_EMULATOR_GPUS", "2"),
        ("TINA_GPU_EMULATOR_MB", "16"),
    ];
    tina_gpu_emulator::with_gpu_where(&settings, || {
        let streams = [0, 1].map(|gpu| CudaContext::new(gpu).unwrap().default_stream());
        let held = streams
            .each_ref()
            .map(|stream| stream.alloc_zeros::<u8>(10 << 20).unwrap());
        assert!(streams[0].alloc_zeros::<u8>(10 << 20).is_err());
        // cudarc frees memory in whichever context is current.
        for memory in held {
            memory.context().bind_to_thread().unwrap();
        }
    })
}
