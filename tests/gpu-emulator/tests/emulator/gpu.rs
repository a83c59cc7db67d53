//! A test fixture that runs kernels on the emulator directly, without the driver API.

use tina_gpu_emulator::{Counts, Launch, Memory, Module, Result, run};

/// The prologue of every test kernel. It sets `%address` to `a` plus 4 bytes times the global
/// thread index.
const HEAD: &str = "
.version 8.4
.target sm_80
.address_size 64
.visible .entry test(.param .u64 a, .param .u64 b) {
    .reg .pred %p<4>; .reg .b16 %h<4>; .reg .b32 %r<32>; .reg .f32 %f<8>; .reg .b64 %rd<8>, %address, %b;
    .shared .align 16 .b8 shared[1024];
    ld.param.u64 %address, [a];
    ld.param.u64 %b, [b];
    mov.u32 %r0, %tid.x;
    mad.lo.s32 %r1, %ctaid.x, %ntid.x, %r0;
    mul.wide.u32 %rd0, %r1, 4;
    add.s64 %address, %address, %rd0;
    shl.b32 %r2, %r0, 2;
";

/// The emulator state that is needed to run a kernel.
pub(crate) struct Gpu {
    pub(crate) memory: Memory,
    pub(crate) stream: usize,
}

impl Gpu {
    pub(crate) fn new() -> Self {
        let mut memory = Memory::default();
        let stream = memory.streams.create();
        Self { memory, stream }
    }

    /// Allocates device memory and fills it with these words.
    pub(crate) fn put(&mut self, words: &[u32]) -> u64 {
        let address = self.memory.allocate(4 * words.len());
        self.memory.begin(self.stream, 1, &"put".into());
        let bytes: Vec<u8> = words.iter().flat_map(|word| word.to_le_bytes()).collect();
        self.memory
            .write(address, bytes.len())
            .unwrap()
            .copy_from_slice(&bytes);
        address
    }

    pub(crate) fn get(&mut self, address: u64, words: usize) -> Result<Vec<u32>> {
        self.memory.begin(self.stream, 1, &"get".into());
        let bytes = self.memory.read(address, 4 * words)?;
        Ok(bytes
            .chunks(4)
            .map(|word| u32::from_le_bytes(word.try_into().unwrap()))
            .collect())
    }

    /// Runs a kernel body with the given numbers of blocks and of threads per block.
    pub(crate) fn run(
        &mut self,
        body: &str,
        blocks: u32,
        threads: u32,
        [a, b]: [u64; 2],
    ) -> Result<Counts> {
        let module = Module::new(&format!("{HEAD}{body}\nret;\n}}"))?;
        let parameters = [a.to_le_bytes(), b.to_le_bytes()].concat();
        let launch = Launch {
            grid: [blocks, 1, 1],
            block: [threads, 1, 1],
            shared: 0,
            parameters,
        };
        run(
            &mut self.memory,
            self.stream,
            module.kernel("test")?,
            &launch,
        )
    }
}
