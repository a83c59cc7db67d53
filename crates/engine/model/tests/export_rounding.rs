//! Exports adapters whose update is far below the spacing of the stored weights, as after training at
//! a low learning rate.

use std::{fs, path::Path};

use candle_core::{
    DType, Tensor,
    quantized::{GgmlDType, gguf_file::Content},
};
use serde_json::Value;
use tina_model::{
    ADAPTER_CONFIG, AdapterFolder, Export,
    ExportDtype::{self, Bf16, F16, F32, Q4KM, Q6K, Q8_0},
    ModelSource, Retention, open,
};

use super::export::{write_adapter, write_model, write_wide_model};

/// Writes a model as a GGUF file of `dtype`.
fn write_base(folder: &Path, dtype: ExportDtype) -> ModelSource {
    write_model(&folder.join("model"), "llama", DType::F32);
    let export = Export::open(
        &ModelSource::Folder(folder.join("model")),
        None,
        Some(dtype),
    );
    write(&export.unwrap(), &folder.join("base.gguf"))
}

/// Writes a random adapter whose update is proportional to `alpha`.
fn write_small_adapter(folder: &Path, base: &ModelSource, alpha: f64) -> AdapterFolder {
    let folder = folder.join("adapter");
    write_adapter(&folder, base);
    let file = folder.join(ADAPTER_CONFIG);
    let mut config: Value = serde_json::from_slice(&fs::read(&file).unwrap()).unwrap();
    config["lora_alpha"] = alpha.into();
    fs::write(file, config.to_string()).unwrap();
    AdapterFolder::open(&folder).unwrap()
}

fn write(export: &Export, to: &Path) -> ModelSource {
    if to.extension().is_some() {
        export.write_gguf(to, "tiny").unwrap();
        return ModelSource::Gguf(to.to_owned());
    }
    fs::create_dir(to).unwrap();
    export.write_folder(to).unwrap();
    ModelSource::Folder(to.to_owned())
}

fn retention(export: &Export, written: &ModelSource) -> Retention {
    let weights = open(written).unwrap().weights;
    export.retention(weights.as_ref()).unwrap().unwrap()
}

/// Returns the weights of all matrices as one vector.
fn matrices(source: &ModelSource) -> Tensor {
    let model = open(source).unwrap();
    let mut parts = Vec::new();
    for (name, shape) in model.text.config.tensors() {
        if shape.len() == 2 {
            let matrix = model.weights.load(&name, &shape).unwrap();
            parts.push(matrix.to_dtype(DType::F64).unwrap().flatten_all().unwrap());
        }
    }
    Tensor::cat(&parts, 0).unwrap()
}

fn dot(one: &Tensor, other: &Tensor) -> f64 {
    (one * other)
        .unwrap()
        .sum_all()
        .unwrap()
        .to_scalar()
        .unwrap()
}

#[test]
fn a_small_update_is_kept_and_measured_in_every_type_and_format() {
    for (from, dtype, to, alpha) in [
        (Bf16, None, "out", 0.03),
        (Bf16, None, "out.gguf", 0.03),
        (Bf16, Some(F16), "out", 0.004),
        (F16, None, "out", 0.004),
        (F16, None, "out.gguf", 0.004),
        (F32, Some(Bf16), "out", 0.06),
        (Bf16, Some(Q8_0), "out.gguf", 0.06),
        (Q8_0, None, "out", 0.01),
        (Q8_0, None, "out.gguf", 0.01),
        (Q8_0, Some(Q8_0), "out.gguf", 0.06),
    ] {
        let folder = tempfile::tempdir().unwrap();
        let folder = folder.path();
        let base = write_base(folder, from);
        let adapter = write_small_adapter(folder, &base, alpha);
        let exact = Export::open(&base, Some(&adapter), Some(F32)).unwrap();
        let exact = matrices(&write(&exact, &folder.join("exact")));
        let export = Export::open(&base, Some(&adapter), dtype).unwrap();
        let written = write(&export, &folder.join(to));

        let update = (&exact - matrices(&base)).unwrap();
        let error = (matrices(&written) - &exact).unwrap();
        let kept = 1.0 + dot(&error, &update) / dot(&update, &update);
        let noise = (dot(&error, &error) / dot(&update, &update)).sqrt();
        let found = retention(&export, &written);
        let case = format!("{from} to {dtype:?} in {to}: {kept}, {noise}, {found:?}");
        assert!((kept - 1.0).abs() < 0.07, "{case}");
        assert!(noise > 2.0, "the update must be below the spacing: {case}");
        assert!((found.kept - kept).abs() < 0.01, "{case}");
        assert!((found.noise / noise - 1.0).abs() < 0.01, "{case}");
        assert!(found.is_faithful(), "{case}");
    }
}

#[test]
fn the_smallest_type_that_keeps_a_drowned_update_is_suggested() {
    for (alpha, suggested) in [(2e-3, Some(F16)), (1e-9, None)] {
        let folder = tempfile::tempdir().unwrap();
        let base = write_base(folder.path(), Bf16);
        let adapter = write_small_adapter(folder.path(), &base, alpha);
        let export = Export::open(&base, Some(&adapter), Some(Q8_0)).unwrap();
        let written = write(&export, &folder.path().join("out.gguf"));

        assert!(!retention(&export, &written).is_faithful(), "{alpha}");
        assert_eq!(export.faithful_dtype().unwrap(), suggested, "{alpha}");
    }
}

#[test]
fn weights_without_the_update_are_not_faithful() {
    let folder = tempfile::tempdir().unwrap();
    let base = write_base(folder.path(), Bf16);
    let adapter = write_small_adapter(folder.path(), &base, 0.03);
    let found = retention(&Export::open(&base, Some(&adapter), None).unwrap(), &base);

    assert_eq!((found.kept, found.noise), (0.0, 1.0));
    assert!(!found.is_faithful());
}

#[test]
fn a_k_quant_has_its_mix_of_types_and_keeps_the_update_from_a_folder_or_a_gguf_file() {
    use GgmlDType::{Q4K, Q5_0};

    let folder = tempfile::tempdir().unwrap();
    let folder = folder.path();
    write_wide_model(&folder.join("model"));
    let model = ModelSource::Folder(folder.join("model"));
    let gguf = write(
        &Export::open(&model, None, None).unwrap(),
        &folder.join("base.gguf"),
    );
    let adapter = write_adapter(&folder.join("adapter"), &model);
    let exact = Export::open(&model, Some(&adapter), Some(F32)).unwrap();
    let exact = matrices(&write(&exact, &folder.join("exact")));

    let (six, eight) = (GgmlDType::Q6K, GgmlDType::Q8_0);
    // The errors are about those of rounding normal weights to the fewest bits of each mix.
    for (dtype, file_type, types, max_error) in [
        (Q4KM, 15, [eight, Q5_0, Q4K, six], 0.08),
        (Q6K, 18, [eight, eight, six, six], 0.02),
    ] {
        for base in [&model, &gguf] {
            let export = Export::open(base, Some(&adapter), Some(dtype)).unwrap();
            let file = folder.join("out.gguf");
            let written = write(&export, &file);

            let content = Content::read(&mut fs::File::open(file).unwrap()).unwrap();
            let names = [
                "token_embd",
                "blk.0.attn_q",
                "blk.0.ffn_down",
                "blk.1.ffn_down",
            ];
            let found =
                names.map(|name| content.tensor_infos[&format!("{name}.weight")].ggml_dtype);
            assert_eq!(found, types, "{dtype}");
            let stated = content.metadata["general.file_type"].to_u32();
            assert_eq!(stated.unwrap(), file_type);

            let error = (matrices(&written) - &exact).unwrap();
            let relative_error = (dot(&error, &error) / dot(&exact, &exact)).sqrt();
            assert!(relative_error < max_error, "{dtype}: {relative_error}");
            let retention = retention(&export, &written);
            assert!(retention.is_faithful(), "{dtype}: {retention:?}");
        }
    }
}

#[test]
fn a_small_update_that_a_quantized_base_rounds_away_is_reported() {
    let folder = tempfile::tempdir().unwrap();
    let base = write_base(folder.path(), Q4KM);
    let adapter = write_small_adapter(folder.path(), &base, 0.06);
    let export = Export::open(&base, Some(&adapter), Some(Q4KM)).unwrap();
    let found = retention(&export, &write(&export, &folder.path().join("out.gguf")));

    assert!(found.kept < 0.5, "{found:?}");
    assert_eq!(export.faithful_dtype().unwrap(), Some(F16));
}
