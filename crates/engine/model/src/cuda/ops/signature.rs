//! Declares the parameters of kernels, and tests them against the sources and the PTX.

/// Declares a struct for each signature in a source file, with the kernels that have it. The fields
/// must have the names, the order and the types of the parameters, which a generated test checks.
macro_rules! kernels {
    ($source:literal; $(
        $(#[$attribute:meta])*
        $name:ident for [$($kernel:literal),+ $(,)?] {
            $($field:ident: $type:ty),+ $(,)?
        }
    )+) => {
        $(
            $(#[$attribute])*
            pub(crate) struct $name {
                $(pub(crate) $field: $type),+
            }

            #[allow(unsafe_code, reason = "the driver copies the parameters as bytes")]
            // SAFETY: the test below compares the fields with the parameters in the PTX.
            unsafe impl $crate::cuda::driver::launch::Parameters for $name {
                const KERNELS: &[&str] = &[$($kernel),+];

                fn addresses(&self) -> Vec<*mut std::ffi::c_void> {
                    vec![$((&raw const self.$field).cast_mut().cast()),+]
                }
            }
        )+

        #[test]
        fn launchers_have_the_signatures_of_their_kernels() {
            use $crate::cuda::ops::signature::check;
            $(
                let fields = [$(check::Field::new::<$type>(stringify!($field))),+];
                $(check::kernel(include_str!($source), $kernel, &fields);)+
            )+
        }
    };
}

/// Declares structs that kernels take by value, each with the file that has its CUDA counterpart of the
/// same name. A generated test compares their fields.
macro_rules! kernel_structs {
    ($(
        $(#[$attribute:meta])*
        $name:ident in $source:literal {
            $($field:ident: $type:ty),+ $(,)?
        }
    )+) => {
        $(
            $(#[$attribute])*
            #[repr(C)]
            #[derive(Clone, Copy, Debug, Default)]
            pub(crate) struct $name {
                $(pub(crate) $field: $type),+
            }
        )+

        #[test]
        fn structs_have_the_fields_of_their_counterparts() {
            use $crate::cuda::ops::signature::check;
            $(
                let fields = [$(check::Field::new::<$type>(stringify!($field))),+];
                check::members(include_str!($source), stringify!($name), &fields);
            )+
        }
    };
}

#[cfg(test)]
pub(super) mod check {
    use crate::cuda::ptx;

    pub(crate) struct Field {
        name: &'static str,
        /// The type as PTX declares it.
        ptx_type: String,
    }

    impl Field {
        pub(crate) fn new<T>(name: &'static str) -> Self {
            let rust_type = std::any::type_name::<T>().trim_start_matches('[');
            let ptx_type = match rust_type.split(';').next() {
                Some("u64") => ".u64".to_owned(),
                Some("i32" | "u32") => ".u32".to_owned(),
                Some("f32") => ".f32".to_owned(),
                _ => format!(".align {} .b8[{}]", align_of::<T>(), size_of::<T>()),
            };
            Self { name, ptx_type }
        }
    }

    /// Returns the name in a declaration such as `const float* x` or `int ends[3]`.
    fn declared_name(declaration: &str) -> &str {
        let without_size = declaration.split('[').next().unwrap().trim();
        without_size.rsplit([' ', '*']).next().unwrap()
    }

    fn between<'a>(text: &'a str, start: &str, end: &str) -> Option<&'a str> {
        Some(text.split_once(start)?.1.split_once(end)?.0)
    }

    /// Returns the type in a line such as `.param .align 8 .b8 name[24]`.
    fn parameter_type(declaration: &str) -> String {
        let declaration = declaration.trim().strip_prefix(".param ").unwrap();
        let (kind, name) = declaration.rsplit_once(' ').unwrap();
        let size = name.find('[').map_or("", |start| &name[start..]);
        format!("{kind}{size}")
    }

    pub(crate) fn kernel(source: &str, kernel: &str, fields: &[Field]) {
        let names: Vec<&str> = fields.iter().map(|field| field.name).collect();
        let parameters = between(source, &format!("\n{kernel}("), ")").expect(kernel);
        let declared: Vec<&str> = parameters.split(',').map(declared_name).collect();
        assert_eq!(names, declared, "the parameters of `{kernel}`");

        // Both targets and all variants of a kernel get the same parameters.
        let types: Vec<&str> = fields.iter().map(|field| &*field.ptx_type).collect();
        let mut compiled = 0;
        for module in ptx::PORTABLE.iter().chain(ptx::HOPPER) {
            let is_variant = |name: &&str| name.split("__").next() == Some(kernel);
            for name in module.kernels().filter(is_variant) {
                let parameters = between(module.text, &format!(".entry {name}("), ")").unwrap();
                let found: Vec<String> = parameters.split(',').map(parameter_type).collect();
                assert_eq!(types, found, "the parameter types of `{name}`");
                compiled += 1;
            }
        }
        assert!(compiled > 0, "`{kernel}` has no PTX: run .ci/kernels");
    }

    /// The PTX has only a struct's size, so its members are compared with the source.
    pub(crate) fn members(source: &str, name: &str, fields: &[Field]) {
        let body = between(source, &format!("struct {name} {{\n"), "\n};").expect(name);
        let lines = body.lines().take_while(|line| !line.is_empty());
        let code = lines.map(|line| line.split("//").next().unwrap().trim());
        let mut declared = Vec::new();
        for statement in code.filter(|line| !line.is_empty() && !line.starts_with("static")) {
            let ptx_type = match statement.split(' ').next() {
                _ if statement.contains('*') => Some(".u64"),
                Some("u64") => Some(".u64"),
                Some("int" | "u32") => Some(".u32"),
                Some("float") => Some(".f32"),
                _ => None,
            };
            let names = statement.trim_end_matches(';').split(',');
            declared.extend(names.map(|one| (declared_name(one), ptx_type)));
        }

        let found = fields.iter().map(|field| {
            let is_scalar = !field.ptx_type.starts_with(".align");
            (field.name, is_scalar.then_some(&*field.ptx_type))
        });
        assert_eq!(
            found.collect::<Vec<_>>(),
            declared,
            "the members of `{name}`"
        );
    }

    const SOURCE: &str = include_str!("add_gradients.cu");

    #[test]
    #[should_panic(expected = "the parameters of `add_gradients`")]
    fn swapped_parameters_are_noticed() {
        let [a, b] = ["a", "b"].map(Field::new::<u64>);
        kernel(SOURCE, "add_gradients", &[b, a, Field::new::<i32>("count")]);
    }

    #[test]
    #[should_panic(expected = "the parameter types of `add_gradients`")]
    fn a_wrong_type_is_noticed() {
        let [a, b] = ["a", "b"].map(Field::new::<u64>);
        kernel(SOURCE, "add_gradients", &[a, b, Field::new::<f32>("count")]);
    }
}
