//! Fixtures for the kernel tests: device memory, kernel parameters and test data.
#![allow(unsafe_code, reason = "cudarc can't check a kernel's parameters")]

use std::collections::HashMap;
use std::sync::Arc;

use cudarc::driver::{CudaSlice, CudaStream, DevicePtr, result, sys::CUfunction_attribute};
use half::bf16;

use crate::modules::{CONTEXT, module_with};

/// `SLICE` is the number of columns of x that one thread block processes, and the next constant is
/// the number of rows.
const SLICE: usize = 256;
const TILE: usize = 16;
/// The number of keys in one split of split-KV decoding.
pub(crate) const SPLIT: usize = 256;

/// A scalar type that can be stored in device memory.
pub(crate) trait Number: Copy {
    fn bytes(self) -> Vec<u8>;
    fn new(bytes: &[u8]) -> Self;
}

macro_rules! number {
    ($($kind:ty),*) => {$(
        impl Number for $kind {
            fn bytes(self) -> Vec<u8> {
                self.to_le_bytes().to_vec()
            }
            fn new(bytes: &[u8]) -> Self {
                Self::from_le_bytes(bytes.try_into().unwrap())
            }
        }
    )*};
}
number!(i32, u64, f32, bf16);

/// A kernel's parameters, in C struct layout. Trailing struct padding is not handled, because in
/// every kernel a struct that ends in a 4-byte field is followed by a pointer.
#[derive(Clone, Default)]
pub(crate) struct Parameters(Vec<u8>);

impl Parameters {
    pub(crate) fn and<T: Number>(mut self, value: T) -> Self {
        let bytes = value.bytes();
        self.0.resize(self.0.len().next_multiple_of(bytes.len()), 0);
        self.0.extend(bytes);
        self
    }

    /// Appends a struct that contains pointers, and is therefore aligned to 8 bytes.
    pub(crate) fn with(mut self, other: &Self) -> Self {
        self.0.resize(self.0.len().next_multiple_of(8), 0);
        self.0.extend(&other.0);
        self
    }
}

/// The test's GPU, emulated or real. Its allocations last until it is dropped.
pub(crate) struct Gpu {
    stream: Arc<CudaStream>,
    allocations: HashMap<u64, CudaSlice<u8>>,
}

impl Gpu {
    pub(crate) fn new() -> Self {
        Self {
            stream: CONTEXT.new_stream().unwrap(),
            allocations: HashMap::new(),
        }
    }

    fn keep(&mut self, allocation: CudaSlice<u8>) -> u64 {
        let (address, _) = allocation.device_ptr(&self.stream);
        self.allocations.insert(address, allocation);
        address
    }

    /// Allocates device memory and fills it with these values.
    pub(crate) fn put<T: Number>(&mut self, values: &[T]) -> u64 {
        let bytes: Vec<u8> = values.iter().flat_map(|value| value.bytes()).collect();
        self.keep(self.stream.clone_htod(&bytes).unwrap())
    }

    /// Allocates uninitialized device memory.
    pub(crate) fn room<T>(&mut self, len: usize) -> u64 {
        // The driver refuses to allocate 0 bytes.
        let bytes = (len * size_of::<T>()).max(1);
        // SAFETY: any bits are valid bytes, and the emulator reports a read before the first write.
        let allocation = unsafe { self.stream.alloc(bytes) };
        self.keep(allocation.unwrap())
    }

    /// Copies the first `len` values of an allocation to the host.
    pub(crate) fn get<T: Number>(&mut self, address: u64, len: usize) -> Vec<T> {
        let start = self.allocations[&address].slice(..len * size_of::<T>());
        let bytes = self.stream.clone_dtoh(&start).unwrap();
        self.stream.synchronize().unwrap();
        bytes.chunks_exact(size_of::<T>()).map(T::new).collect()
    }

    /// Runs a kernel to its end, and panics if it faults.
    pub(crate) fn launch(
        &mut self,
        name: &str,
        grid: [usize; 3],
        threads: u32,
        parameters: Parameters,
    ) {
        self.launch_with_shared(name, grid, threads, 0, parameters);
    }

    /// Like [`Self::launch`], with this many bytes of dynamic shared memory.
    pub(crate) fn launch_with_shared(
        &mut self,
        name: &str,
        grid: [usize; 3],
        threads: u32,
        shared: usize,
        parameters: Parameters,
    ) {
        let module = module_with(name);
        let function = module.on_gpu.load_function(name).unwrap();
        let limit = CUfunction_attribute::CU_FUNC_ATTRIBUTE_MAX_DYNAMIC_SHARED_SIZE_BYTES;
        function.set_attribute(limit, shared as i32).unwrap();
        let signature = module.parsed.kernel(name).unwrap();

        // The last struct may lack its trailing padding.
        let mut bytes = parameters.0;
        let padding = signature.parameter_bytes().checked_sub(bytes.len());
        assert!(
            matches!(padding, Some(0 | 4)),
            "{name} has other parameters"
        );
        bytes.resize(signature.parameter_bytes(), 0);
        let start = bytes.as_mut_ptr();
        let offsets = signature.parameters.iter().map(|(offset, _)| *offset);
        let mut pointers = Vec::from_iter(offsets.map(|at| start.wrapping_add(at).cast()));

        let grid = grid.map(|blocks| blocks as u32).into();
        let (function, stream) = (function.cu_function(), self.stream.cu_stream());
        // SAFETY: there is a pointer for each parameter of the kernel's signature, and `bytes` has
        // room for all of them.
        unsafe {
            result::launch_kernel(
                function,
                grid,
                (threads, 1, 1),
                shared as u32,
                stream,
                &mut pointers,
            )
        }
        .expect(name);
        self.stream.synchronize().expect(name);
    }
}

/// The input rows x of a linear layer, and the LoRA factor A that they are multiplied by.
pub(crate) struct LinearInput {
    x: u64,
    sums: u64,
    arrived: u64,
    pub(crate) a: Vec<f32>,
    pub(crate) dropout: Parameters,
    /// The number of thread blocks for each tile of rows.
    pub(crate) blocks: usize,
    shape: [usize; 3],
}

impl LinearInput {
    pub(crate) fn new(gpu: &mut Gpu, rows: usize, inner: usize, lora_columns: usize) -> Self {
        Self {
            x: gpu.room::<bf16>(rows * (inner + lora_columns)),
            sums: gpu.room::<f32>(inner.div_ceil(SLICE) * rows * lora_columns),
            arrived: gpu.put(&vec![0i32; rows.div_ceil(TILE)]),
            a: numbers(7, lora_columns * inner, 0.1),
            dropout: crate::dropout::no_modules(),
            blocks: inner.div_ceil(SLICE),
            shape: [rows, inner, lora_columns],
        }
    }

    pub(crate) fn x(&self) -> u64 {
        self.x
    }

    pub(crate) fn rows(&self) -> usize {
        self.shape[0]
    }

    /// The row stride, in elements.
    pub(crate) fn pitch(&self) -> usize {
        self.shape[1] + self.shape[2]
    }

    /// Launches the kernel `name`, which writes this linear layer input. `before` holds the kernel
    /// parameters that precede the description of the input.
    pub(crate) fn write(&self, gpu: &mut Gpu, name: &str, before: Parameters) {
        let [rows, inner, lora_columns] = self.shape;
        let a = if lora_columns == 0 {
            0
        } else {
            gpu.put(&halves(&self.a))
        };
        let parameters = before.and(self.x).and(a).and(self.sums).and(self.arrived);
        let parameters = parameters
            .and(rows as i32)
            .and(inner as i32)
            .and(lora_columns as i32)
            .with(&self.dropout);
        gpu.launch(name, [self.blocks, rows.div_ceil(TILE), 1], 256, parameters);
    }

    /// Copies the linear layer's input back to the host. Each row holds x followed by its LoRA
    /// down-projection, x Aᵀ.
    pub(crate) fn get(&self, gpu: &mut Gpu) -> Vec<bf16> {
        let [rows, inner, lora_columns] = self.shape;
        gpu.get(self.x, rows * (inner + lora_columns))
    }

    /// Compares x with `expected`, `[rows, inner]`, and the LoRA columns after it with x Aᵀ.
    pub(crate) fn check(&self, gpu: &mut Gpu, expected: &[f64]) {
        let [rows, inner, lora_columns] = self.shape;
        assert_eq!(expected.len(), rows * inner);
        let found = wide(&self.get(gpu));
        for (row, expected) in found
            .chunks_exact(inner + lora_columns)
            .zip(expected.chunks_exact(inner))
        {
            let (x, behind) = row.split_at(inner);
            close(x, expected, 0.006);
            let products = self.a.chunks_exact(inner);
            let products = products.map(|a| a.iter().zip(x).map(|(a, x)| f64::from(*a) * x).sum());
            close(behind, &products.collect::<Vec<f64>>(), 0.004);
        }
        assert!(
            gpu.get::<i32>(self.arrived, rows.div_ceil(TILE))
                .iter()
                .all(|count| *count == 0)
        );
    }
}

/// Asserts that no value differs by more than `tolerance` times the largest expected magnitude.
pub(crate) fn close(found: &[f64], expected: &[f64], tolerance: f64) {
    assert_eq!(found.len(), expected.len());
    let largest = expected.iter().fold(0.0, |most: f64, x| most.max(x.abs()));
    for (i, (found, expected)) in found.iter().zip(expected).enumerate() {
        let off = (found - expected).abs();
        assert!(
            off <= tolerance * largest,
            "at {i}: {found} for {expected}, the largest is {largest}"
        );
    }
}

/// Returns pseudo-random numbers between about -`scale` and `scale`, rounded to bf16.
pub(crate) fn numbers(seed: u32, len: usize, scale: f32) -> Vec<f32> {
    let mut state = seed.wrapping_mul(0x9E37_79B9) | 1;
    let mut next = || {
        state ^= state << 13;
        state ^= state >> 17;
        state ^= state << 5;
        bf16::from_f32((state as f32 / u32::MAX as f32 * 2.0 - 1.0) * scale).to_f32()
    };
    (0..len).map(|_| next()).collect()
}

pub(crate) fn halves(values: &[f32]) -> Vec<bf16> {
    values.iter().copied().map(bf16::from_f32).collect()
}

fn wide(values: &[bf16]) -> Vec<f64> {
    values.iter().map(|value| value.to_f64()).collect()
}
