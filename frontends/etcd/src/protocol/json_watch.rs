//! Requests of watches in JSON, where each choice is a field of the message itself. Pure.

use serde::{Deserialize, Deserializer};

use super::{EmptyRequest, WatchCancelRequest, WatchCommand, WatchCreateRequest, WatchRequest};

#[derive(Deserialize)]
#[allow(clippy::struct_field_names, reason = "names of the protocol")]
struct WatchFields {
    create_request: Option<WatchCreateRequest>,
    cancel_request: Option<WatchCancelRequest>,
    progress_request: Option<EmptyRequest>,
}

impl<'de> Deserialize<'de> for WatchRequest {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        let fields = WatchFields::deserialize(from)?;
        let request = fields
            .create_request
            .map(WatchCommand::Create)
            .or(fields.cancel_request.map(WatchCommand::Cancel))
            .or(fields.progress_request.map(WatchCommand::Progress));
        Ok(Self { request })
    }
}
