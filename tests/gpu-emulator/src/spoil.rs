//! Makes a kernel compute wrong results on purpose, to test that Tina's self-test notices.
//!
//! `TINA_GPU_EMULATOR_SPOIL=KERNEL:DEFECT[:SCOPE]` selects the defect, for example `rms_norm:sign`. It
//! strikes only some of the instructions that it could, so most of the kernel's output stays right.
//!
//! | Scope | The defect strikes |
//! |---|---|
//! | `machine-code`, `graph` | only precompiled kernels, or only in the replay of a CUDA graph |
//! | `wide` | only matmuls whose result is wider than any in the self-test's small model |
//! | `gpu=N` | only on this GPU |
//! | `from=N` | only from a launch's thread block N on, or from row N of a matmul's result on |

use std::sync::LazyLock;

use crate::ptx::{Address, Instruction, Kernel, Operation, Space};

/// The name that selects cuBLASLt's matmuls instead of one of Tina's kernels.
pub(crate) const MATMUL: &str = "cuBLASLt";
/// A defect strikes one in this many of the instructions that it applies to. The number is prime,
/// so that unrolled loops don't make it strike the same instruction every time.
const PERIOD: u32 = 7;
/// This kernel has a single load, in which all lanes read the same word, so `Index` can't strike it.
const ONLY_SHARED_LOADS: &str = "apply_token_bitmask";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Defect {
    /// In a load from global memory, odd lanes read their neighbour's address.
    Index,
    /// Lanes read the word after the correct one. `Index` becomes this in [`ONLY_SHARED_LOADS`].
    NextWord,
    /// A floating-point sum leaves out a term. A kernel without sums stores zeros instead.
    Term,
    /// A store to global memory flips the sign bit.
    Sign,
    /// The kernel accesses an illegal address. As on a real GPU, only a later call reports that.
    Crash,
}

/// How a kernel came to run. A defect can be limited to one of these, like a bug in `ptxas` or in
/// the driver's graphs.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Origin {
    pub(crate) machine_code: bool,
    pub(crate) graph: bool,
    /// Whether this is a matmul whose result is wider than any in the self-test's small model.
    pub(crate) wide: bool,
    pub(crate) gpu: Option<i32>,
}

struct Setting {
    kernel: String,
    defect: Defect,
    only: Origin,
    first: usize,
}

fn parse(text: &str) -> Option<Setting> {
    let mut parts = text.split(':');
    let kernel = parts.next()?.to_owned();
    let defect = match parts.next()? {
        "index" => Defect::Index,
        "term" => Defect::Term,
        "sign" => Defect::Sign,
        "crash" => Defect::Crash,
        _ => return None,
    };
    let mut only = Origin::default();
    let mut first = 0;
    match parts.next() {
        None => {}
        Some("machine-code") => only.machine_code = true,
        Some("graph") => only.graph = true,
        Some("wide") => only.wide = true,
        Some(scope) if scope.starts_with("gpu=") => only.gpu = Some(scope[4..].parse().ok()?),
        Some(scope) => first = scope.strip_prefix("from=")?.parse().ok()?,
    }
    Some(Setting {
        kernel,
        defect,
        only,
        first,
    })
}

static SETTING: LazyLock<Option<Setting>> = LazyLock::new(|| {
    let text = std::env::var("TINA_GPU_EMULATOR_SPOIL").ok()?;
    let setting = parse(&text);
    assert!(
        setting.is_some(),
        "TINA_GPU_EMULATOR_SPOIL={text} is invalid"
    );
    setting
});

/// Whether a defect can strike this thread block of a launch, or this row of a matmul's result.
pub(crate) fn reaches(index: usize) -> bool {
    SETTING
        .as_ref()
        .is_none_or(|setting| index >= setting.first)
}

/// Returns the defect that the environment selects for this launch of a kernel, if any.
pub(crate) fn defect_of(kernel: &str, origin: Origin) -> Option<Defect> {
    let setting = SETTING.as_ref()?;
    let in_scope = (origin.machine_code || !setting.only.machine_code)
        && (origin.graph || !setting.only.graph)
        && (origin.gpu == setting.only.gpu || setting.only.gpu.is_none())
        && (origin.wide || !setting.only.wide);
    (setting.kernel == kernel && in_scope).then_some(setting.defect)
}

/// Decides which instructions of a launch go wrong.
pub(crate) struct Spoiler {
    defect: Defect,
    has_sums: bool,
    candidates: u32,
}

impl Spoiler {
    pub(crate) fn new(kernel: &Kernel, defect: Defect) -> Self {
        let has_sums = kernel.code.iter().any(is_sum);
        Self {
            defect: if defect == Defect::Index && &*kernel.name == ONLY_SHARED_LOADS {
                Defect::NextWord
            } else {
                defect
            },
            has_sums,
            candidates: 0,
        }
    }

    /// Returns the defect if it strikes this execution of an instruction. `differs_by_lane` tells
    /// whether neighbouring lanes resolve an address differently; if not, `Index` would change nothing.
    pub(crate) fn strikes(
        &mut self,
        instruction: &Instruction,
        differs_by_lane: impl Fn(&Address) -> bool,
    ) -> Option<Defect> {
        let is_global = |space| matches!(space, Space::Global | Space::Constant | Space::Generic);
        let applies = match (self.defect, &instruction.operation) {
            (Defect::Index, Operation::Load(load)) => {
                is_global(load.space) && differs_by_lane(&load.address)
            }
            (Defect::Index, Operation::Copy(copy)) => differs_by_lane(&copy.from),
            (Defect::NextWord, Operation::Load(load)) => is_global(load.space),
            (Defect::Term, _) if self.has_sums => is_sum(instruction),
            (Defect::Term | Defect::Sign, Operation::Store(store)) => is_global(store.space),
            _ => false,
        };
        if !applies {
            return None;
        }
        self.candidates += 1;
        (self.candidates % PERIOD == 1).then_some(self.defect)
    }
}

fn is_sum(instruction: &Instruction) -> bool {
    let sums = ["add.f32", "add.rn.f32", "fma.rn.f32", "mma."];
    sums.iter().any(|sum| instruction.text.contains(sum))
}

/// Spoils some results of a matmul. `values` are consecutive elements of a column.
pub(crate) fn spoil_products(defect: Defect, values: &mut [f32]) {
    for index in (1..values.len()).step_by(PERIOD as usize) {
        values[index] = match defect {
            Defect::Index | Defect::NextWord => values[index - 1],
            Defect::Term | Defect::Crash => 0.0,
            Defect::Sign => -values[index],
        };
    }
}
