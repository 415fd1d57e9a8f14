//! Requests to a registry over HTTP. They block their thread.

use ureq::Agent;

use crate::download::download_config;
use crate::error::DecodeError;
use crate::schema::SOURCE_BYTES_MAX;
use crate::url::RegistryUrl;

/// An answer has its schema as a string, with escapes.
const ANSWER_BYTES_MAX: u64 = 2 * SOURCE_BYTES_MAX as u64;

/// Answers requests for schemas.
pub(crate) trait Registry: Send {
    /// Returns the body of the answer to a `GET`.
    fn fetch(&self, path: &str) -> Result<Vec<u8>, DecodeError>;
}

pub(crate) struct HttpRegistry {
    url: RegistryUrl,
    agent: Agent,
}

impl HttpRegistry {
    pub(crate) fn new(url: RegistryUrl) -> Self {
        let config = download_config(&url.base)
            .http_status_as_error(false)
            // A registry may close an idle connection just as it is used again, and each schema is
            // fetched only once.
            .max_idle_connections(0)
            .max_redirects(0); // SCHEMA-2.
        Self {
            url,
            agent: config.build().new_agent(),
        }
    }
}

impl Registry for HttpRegistry {
    fn fetch(&self, path: &str) -> Result<Vec<u8>, DecodeError> {
        let mut request = self.agent.get(format!("{}{path}", self.url.base));
        if let Some(authorization) = &self.url.authorization {
            request = request.header("authorization", authorization);
        }
        let answer = request.call().map_err(DecodeError::unavailable)?;

        match answer.status().as_u16() {
            200 => {}
            401 | 403 => return Err(DecodeError::Denied),
            // Registries refuse an id above their range as malformed.
            400 | 404 | 422 => return Err(DecodeError::UnknownSchema),
            status => return Err(DecodeError::unavailable(format_args!("status {status}"))),
        }

        let body = answer.into_body().into_with_config();
        body.limit(ANSWER_BYTES_MAX)
            .read_to_vec()
            .map_err(|error| match error {
                ureq::Error::BodyExceedsLimit(_) => DecodeError::invalid_schema("it is too large"),
                other => DecodeError::unavailable(other),
            })
    }
}
