//! Reads the bodies of requests without a model, for the project's fuzz targets.

use prost::Message as _;
use tina_http::HttpError;

use crate::{samplers::Ask, sequences, wire::ForwardBackwardRequest};

/// Reads the body of `forward_backward`.
pub fn training(body: &[u8]) -> Result<(), HttpError> {
    let asked = ForwardBackwardRequest::decode(body).map_err(HttpError::internal)?;
    let loss = asked.loss()?;
    let read = |datum| sequences::read(datum, &loss).map(drop);
    let read = asked.data.iter().try_for_each(read);
    read.map_err(HttpError::refused)
}

/// Reads the body of `asample`.
pub fn sampling(body: &[u8]) -> Result<(), HttpError> {
    let asked: Result<Ask, _> = serde_json::from_slice(body);
    asked.map(drop).map_err(HttpError::internal)
}
