//! Parses request bodies without a model, for the fuzz targets.

use prost::Message as _;
use tina_net::http::HttpError;

use crate::{samplers::SampleRequest, sequences, wire::ForwardBackwardRequest};

/// Parses the request body of the Tinker API's `forward_backward` call.
pub fn training(body: &[u8]) -> Result<(), HttpError> {
    let request = ForwardBackwardRequest::decode(body).map_err(HttpError::internal)?;
    let loss = request.loss()?;
    let read = |datum| sequences::read(datum, &loss).map(drop);
    let read = request.data.iter().try_for_each(read);
    read.map_err(|error| HttpError::bad_request(error.to_string()))
}

/// Parses the request body of `asample`, the Tinker API's sampling call.
pub fn sampling(body: &[u8]) -> Result<(), HttpError> {
    let request: Result<SampleRequest, _> = serde_json::from_slice(body);
    request.map(drop).map_err(HttpError::internal)
}
