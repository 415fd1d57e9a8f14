//! Limits of a request (ETCD-13).

/// Largest request by default, as in etcd.
pub const REQUEST_BYTES_MAX: usize = 3 << 19;
/// Most operations in a branch of a transaction by default, as in etcd.
pub const OPERATIONS_MAX: usize = 128;

/// Most conditions and operations of a transaction and all nested ones, unless one without nesting
/// may have more. etcd allows some 70,000.
const NESTED_OPERATIONS_MAX: usize = 1_024;

/// The limits that the settings of a keyspace give a decoded request.
#[derive(Clone, Copy, Debug)]
pub struct RequestLimits {
    /// Its largest size, as encoded.
    pub bytes_max: usize,
    /// Most conditions, and most operations of a branch, in a transaction.
    pub operations_max: usize,
}

impl Default for RequestLimits {
    fn default() -> Self {
        Self {
            bytes_max: REQUEST_BYTES_MAX,
            operations_max: OPERATIONS_MAX,
        }
    }
}

/// Limits that hold before a request is decoded.
#[derive(Clone, Copy, Debug)]
pub struct DecodeLimits {
    /// Largest message that is read at all; smaller ones that are too large get etcd's answer.
    pub message_bytes_max: usize,
    /// Most conditions and operations of a transaction and all nested ones.
    pub items_max: usize,
}

impl DecodeLimits {
    /// The limits that let all requests within `limits` pass.
    pub fn new(limits: RequestLimits) -> Self {
        Self {
            message_bytes_max: limits.bytes_max + (512 << 10),
            items_max: items_max(limits.operations_max),
        }
    }
}

/// Most items of a transaction with up to `operations_max` in each of its three lists.
pub(crate) fn items_max(operations_max: usize) -> usize {
    NESTED_OPERATIONS_MAX.max(operations_max.saturating_mul(3))
}
