//! The front ends of this build. Their commands, and their flags in `start` and `dev`, are made
//! from this list.

use super::role::FrontendKind;

pub(crate) const FRONT_ENDS: &[FrontendKind] = &[
    #[cfg(feature = "etcd")]
    super::etcd::KIND,
    #[cfg(feature = "kafka")]
    super::kafka::KIND,
    #[cfg(feature = "http")]
    super::http::KIND,
    #[cfg(feature = "console")]
    super::console::KIND,
];
