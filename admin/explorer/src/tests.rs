//! The queries on a miniature cluster with real front ends.
