//! The parts that all front ends share, whatever their protocol.

pub mod registry;
