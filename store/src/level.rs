//! The check of the feature level that transactions of the store need.

use milonga_client::{Log, Unavailable};
use milonga_wire::FeatureLevel;

/// True if the cluster has [`FeatureLevel::STORE_TRANSACTIONS`]. Sends a request only if the known
/// layout lacks it.
///
/// # Errors
/// [`Unavailable`] if the layout cannot be read.
pub async fn has_transactions(log: &Log) -> Result<bool, Unavailable> {
    let needed = FeatureLevel::STORE_TRANSACTIONS;
    Ok(log.layout().await?.layout.level >= needed
        || Box::pin(log.newest_layout()).await?.layout.level >= needed)
}
