//! Records as clients send and get them: batches, their encoding, and the choice of a partition.

pub mod batch;
pub mod codec;
pub mod compression;
pub mod partitioner;
