//! Bytes in JSON: text as it is, everything else in base64.

pub(super) use milonga_store::transaction::json::{
    ByteEncoding, decode_bytes as decode, encode_bytes as encode,
};
