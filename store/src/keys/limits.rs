//! Limits of a request (ETCD-13).

/// Largest request, as in etcd.
pub const REQUEST_BYTES_MAX: usize = 3 << 19;

/// Most conditions and operations of a transaction and all nested ones, unless one without nesting
/// may have more. etcd allows some 70,000.
const NESTED_OPERATIONS_MAX: usize = 1_024;

/// Limits that hold before a request is decoded.
#[derive(Clone, Copy, Debug)]
pub struct DecodeLimits {
    /// Largest message that is read at all; smaller ones that are too large get etcd's answer.
    pub message_bytes_max: usize,
    /// Most conditions and operations of a transaction and all nested ones.
    pub items_max: usize,
}

impl DecodeLimits {
    /// The limits for transactions with up to `operations_max` in each of their three lists.
    pub fn new(operations_max: usize) -> Self {
        Self {
            message_bytes_max: REQUEST_BYTES_MAX + (512 << 10),
            items_max: NESTED_OPERATIONS_MAX.max(operations_max.saturating_mul(3)),
        }
    }
}
