//! Fuzz targets for Tinker API requests, with seeds in the format that its SDK sends.

use std::collections::HashMap;

use prost::Message as _;
use tina_tinker::{
    check,
    wire::{Chunk, Datum, EncodedText, ForwardBackwardRequest, SparseCsr, Tensor},
};

use crate::texts;

/// Validates the input as the body of a `forward_backward` request.
pub fn tinker_training(bytes: &[u8]) -> Option<()> {
    check::training(bytes).ok()
}

/// Returns requests for one sequence, with dense and with sparse loss weights.
pub fn tinker_training_seeds() -> Vec<Vec<u8>> {
    let i64s = |values: &[i64]| {
        values
            .iter()
            .flat_map(|v| v.to_le_bytes())
            .collect::<Vec<u8>>()
    };
    let dense = |dtype, values| Tensor {
        dense: Some(values),
        sparse_csr: None,
        dtype,
        shape: vec![3],
    };
    let one = 1f32.to_le_bytes();
    let sparse = Tensor {
        dense: None,
        sparse_csr: Some(SparseCsr {
            values: one.to_vec(),
            crow_indices: i64s(&[0, 0, 1, 1]),
            col_indices: i64s(&[0]),
        }),
        dtype: 1,
        shape: vec![3],
    };
    let request = |weights| {
        let targets = dense(2, i64s(&[2, 3, 4]));
        let tokens = [1i32, 2, 3]
            .iter()
            .flat_map(|token| token.to_le_bytes())
            .collect();
        let datum = Datum {
            model_input: vec![Chunk {
                encoded_text: Some(EncodedText { tokens }),
            }],
            loss_fn_inputs: HashMap::from([
                ("target_tokens".to_owned(), targets),
                ("weights".to_owned(), weights),
            ]),
        };
        let request = ForwardBackwardRequest {
            model_id: "s:train:0".to_owned(),
            seq_id: 1,
            data: vec![datum],
            loss_fn: "cross_entropy".to_owned(),
            ..ForwardBackwardRequest::default()
        };
        request.encode_to_vec()
    };
    vec![request(dense(1, one.repeat(3))), request(sparse)]
}

/// Validates the input as the body of an `asample` request.
pub fn tinker_sampling(bytes: &[u8]) -> Option<()> {
    check::sampling(bytes).ok()
}

/// Returns requests with each supported type of `stop`.
pub fn tinker_sampling_seeds() -> Vec<Vec<u8>> {
    let ask = |stop: &str| {
        format!(
            r#"{{"num_samples": 2, "prompt": {{"chunks": [{{"tokens": [1, 2], "type": "encoded_text"}}]}},
            "sampling_params": {{"max_tokens": 5, "stop": {stop}, "temperature": 0.7, "top_k": -1}},
            "sampling_session_id": "s:sample:0", "seq_id": 0}}"#
        )
    };
    texts(["null", "[2]", "\"a\"", "[\"b\"]"].map(ask))
}
