//! Emulates module loading and kernel launches.

use std::ffi::{CStr, c_char, c_void};
use std::sync::Arc;

use super::context::{check_current, current_gpu};
use super::{Action, Failure, Outcome, code, exported, take, write_output};
use crate::MACHINE_CODE_PREFIX;
use crate::launch::{Launch, SHARED_DEFAULT, SHARED_LIMIT};
use crate::ptx::{Kernel, Module};

/// `CU_FUNC_ATTRIBUTE_MAX_DYNAMIC_SHARED_SIZE_BYTES`.
const DYNAMIC_SHARED: i32 = 8;

pub(super) struct Function {
    gpu: i32,
    module: Arc<Module>,
    name: String,
    /// The maximum dynamic shared memory of a launch, in bytes.
    dynamic: usize,
}

impl Function {
    fn kernel(&self) -> Outcome<&Kernel> {
        Ok(self.module.kernel(&self.name)?)
    }
}

fn text(from: *const c_char) -> Outcome<String> {
    if from.is_null() {
        return Err(Failure::new(
            code::INVALID_VALUE,
            "a string pointer is null",
        ));
    }
    // SAFETY: the pointer is non-null, and the CUDA API requires it to point to a NUL-terminated
    // string.
    Ok(unsafe { CStr::from_ptr(from) }
        .to_string_lossy()
        .into_owned())
}

/// Whether a test has created the file that asks for a memory error. Removing it makes this the only
/// process that gets the error.
fn takes_ecc_error() -> bool {
    std::env::var_os("TINA_GPU_EMULATOR_ECC").is_some_and(|file| std::fs::remove_file(file).is_ok())
}

exported! {
    fn cuModuleLoadData(driver, out: *mut usize, image: *const c_char) {
        let image = text(image)?;
        if image.starts_with("\x7fELF") && !image.starts_with(MACHINE_CODE_PREFIX) {
            return Err(Failure::new(code::NOT_SUPPORTED, "machine code can't be emulated, only PTX"));
        }
        if image.contains(".target sm_90a") {
            return Err(Failure::new(code::NO_BINARY_FOR_GPU, "only the portable target is emulated"));
        }
        let module = Module::new(&image)?;
        write_output(out, driver.modules.add((current_gpu()?, Arc::new(module))))
    }
    fn cuModuleUnload(driver, module: usize) { driver.modules.remove(module).map(|_| ()) }
    fn cuModuleGetFunction(driver, out: *mut usize, module: usize, name: *const c_char) {
        let ((gpu, module), name) = (driver.modules.get(module)?.clone(), text(name)?);
        let missing = |_| Failure::new(code::NOT_FOUND, format!("the module has no kernel `{name}`"));
        let dynamic = SHARED_DEFAULT.saturating_sub(module.kernel(&name).map_err(missing)?.shared);
        write_output(out, driver.functions.add(Function { gpu, module, name, dynamic }))
    }
    fn cuFuncGetAttribute(driver, out: *mut i32, attribute: i32, function: usize) {
        let function = driver.functions.get(function)?;
        let kernel = function.kernel()?;
        write_output(out, match attribute {
            0 => kernel.threads as i32,
            1 => kernel.shared as i32,
            DYNAMIC_SHARED => function.dynamic as i32,
            _ => 0,
        })
    }
    fn cuFuncSetAttribute(driver, function: usize, attribute: i32, value: i32) {
        let function = driver.functions.get(function)?;
        if attribute != DYNAMIC_SHARED {
            return Ok(());
        }
        let (bytes, own) = (value.max(0) as usize, function.kernel()?.shared);
        if own + bytes > SHARED_LIMIT {
            let message = format!("{own} bytes of static plus {bytes} bytes of dynamic shared memory exceed the limit of {SHARED_LIMIT}");
            return Err(Failure::new(code::INVALID_VALUE, message));
        }
        function.dynamic = bytes;
        Ok(())
    }
    fn cuLaunchKernel(
        driver, function: usize, grid_x: u32, grid_y: u32, grid_z: u32, block_x: u32, block_y: u32,
        block_z: u32, shared: u32, stream: usize, parameters: *const *const c_void, _extra: usize
    ) {
        driver.check_room_for_code("TINA_GPU_EMULATOR_KERNEL_MB")?;
        if takes_ecc_error() {
            driver.current_context()?.broken = Some(code::ECC_UNCORRECTABLE);
        }
        let function = driver.functions.get(function)?;
        check_current("the kernel's module", function.gpu)?;
        let (kernel, shared) = (function.kernel()?, shared as usize);
        if shared > function.dynamic {
            let (name, most) = (&function.name, function.dynamic);
            let message = format!("kernel `{name}` requests {shared} bytes of shared memory; its limit is {most}");
            return Err(Failure::new(code::INVALID_VALUE, message));
        }
        let mut bytes = vec![0; kernel.parameter_bytes()];
        for (index, &(offset, size)) in kernel.parameters.iter().enumerate() {
            let from: *const u8 = take(parameters.wrapping_add(index).cast())?;
            for (at, byte) in bytes[offset..offset + size].iter_mut().enumerate() {
                *byte = take(from.wrapping_add(at).cast())?;
            }
        }
        let (grid, block) = ([grid_x, grid_y, grid_z], [block_x, block_y, block_z]);
        let launch = Launch { grid, block, shared, parameters: bytes };
        let (module, kernel) = (function.module.clone(), function.name.clone());
        driver.submit(stream, Action::Launch { module, kernel, launch })
    }
}
