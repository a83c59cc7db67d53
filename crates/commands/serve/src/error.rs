//! Errors in the format of the OpenAI API.

use serde_json::{Value, json};
use tina_model::ModelError;
use tina_net::http::HttpError;

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct ApiError {
    pub status: u16,
    /// The error message, which says what is wrong and what to do about it.
    pub message: String,
    /// The name of the invalid field.
    pub param: Option<String>,
    /// A machine-readable error code.
    pub code: Option<&'static str>,
}

impl ApiError {
    pub fn new(status: u16, message: impl Into<String>) -> Self {
        Self {
            status,
            message: message.into(),
            param: None,
            code: None,
        }
    }

    /// Returns a 400 error for a field with an invalid value.
    pub fn field(name: impl Into<String>, problem: impl std::fmt::Display) -> Self {
        let name = name.into();
        Self {
            param: Some(name.clone()),
            ..Self::new(400, format!("{name}: {problem}"))
        }
    }

    /// Prefixes the field's name with the name of the enclosing field.
    pub(crate) fn within(self, outer: &str) -> Self {
        Self {
            param: self.param.map(|name| format!("{outer}.{name}")),
            message: format!("{outer}.{}", self.message),
            ..self
        }
    }

    /// Returns a 500 error for a failure of the server.
    pub fn internal(error: impl std::fmt::Display) -> Self {
        Self::new(500, error.to_string())
    }

    pub fn json(&self) -> Value {
        let kind = if self.status < 500 {
            "invalid_request_error"
        } else {
            "server_error"
        };
        json!({"error": {
            "message": self.message, "type": kind, "param": self.param, "code": self.code,
        }})
    }
}

impl From<ModelError> for ApiError {
    /// Model errors have status 500, because the request has already been validated.
    fn from(error: ModelError) -> Self {
        Self::internal(error)
    }
}

impl From<HttpError> for ApiError {
    fn from(error: HttpError) -> Self {
        Self::new(error.status, error.message)
    }
}
